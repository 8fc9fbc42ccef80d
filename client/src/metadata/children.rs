//! Child allocations: unnamed allocations that live exactly as long as their parent.

use std::time::{Duration, Instant};

use mcomp_wire::Status;
use mcomp_wire::meta::{
    Allocation, AllocationSpec, ChildrenPage, Command, CommandReply, CommandRequest, ParentId,
    Query, QueryResult,
};
use uuid::Uuid;

use super::session::send_command;
use crate::{Cluster, Error};

/// An encoded [`ParentId`] has at most 20 bytes, so this many fit into one control message.
const PARENTS_PER_QUERY: usize = 2048;

impl Cluster {
    /// Returns the children of this [handle](Cluster::open)'s allocation, in the order of their
    /// creation. The list is linearizable. Use [`Cluster::open_allocation`] to access a child.
    ///
    /// # Errors
    ///
    /// - [`Status::NotFound`]: this handle's allocation no longer exists.
    /// - [`Error::Usage`]: this is not a handle.
    #[doc(hidden)]
    pub fn children(&self) -> Result<Vec<Allocation>, Error> {
        let mut page = self.children_page(0)?;
        let mut children = std::mem::take(&mut page.children);
        while !page.is_last {
            let version = page.version;
            page = self.children_page(children.len() as u32)?;
            if page.version != version {
                // The list has changed since our previous page, so start again.
                children.clear();
                page = self.children_page(0)?;
            }
            children.append(&mut page.children);
        }
        Ok(children)
    }

    /// Returns the last element of [`Cluster::children`], without fetching the others.
    ///
    /// # Errors
    ///
    /// The errors of [`Cluster::children`].
    #[doc(hidden)]
    pub fn last_child(&self) -> Result<Option<Allocation>, Error> {
        Ok(self.children_page(u32::MAX)?.children.pop())
    }

    /// Returns, for each allocation, whether it still exists and has children. This takes one round
    /// trip for up to 2,048 allocations, and each flag is linearizable.
    ///
    /// # Errors
    ///
    /// Fails if no Raft leader answers within `timeout`, or the client's if that is shorter.
    #[doc(hidden)]
    pub fn have_children(
        &self,
        parents: &[ParentId],
        timeout: Duration,
    ) -> Result<Vec<bool>, Error> {
        let timeout = timeout.min(self.pool(0).timeout());
        let mut flags = Vec::new();
        for page in parents.chunks(PARENTS_PER_QUERY) {
            let query = Query::HaveChildren {
                parents: page.to_vec(),
            };
            match self.query_within(&query, timeout)? {
                QueryResult::HaveChildren(found) if found.len() == page.len() => {
                    flags.extend(found)
                }
                _ => return Err(self.unexpected_reply()),
            }
        }
        Ok(flags)
    }

    /// Allocates zeroed memory as the next *child* of this [handle](Cluster::open)'s allocation, if
    /// the present last child has the generation `after`. `None` means that there must be no child.
    ///
    /// A child lives exactly as long as its parent, whichever program created it. Snapshots save
    /// and restore the two together, and [`Cluster::allocations`] doesn't list the child. It can't
    /// be freed, resized or mapped alone, and its parent can't move or shrink. If an operator
    /// accepts that a server has lost memory of the parent or of a child, all the children get new
    /// generations, and [`LOST`](crate::meta::LOST) becomes their only label.
    ///
    /// Returns `false` if `after` is out of date. That includes the case that we had to resend the
    /// command, and its first copy added the child. So after either result, [`Cluster::children`]
    /// shows how to go on. One call never adds two children, however late a copy arrives.
    ///
    /// `spec` can have labels of up to 4,096 bytes each (key and value), and 8,192 bytes in total.
    /// We don't wait for the child's servers: a handle does that when it first uses them.
    ///
    /// # Errors
    ///
    /// - [`Status::Full`]: there is no room, or the parent has
    ///   [`MAX_CHILDREN`](mcomp_wire::limits::MAX_CHILDREN) children.
    /// - [`Status::Invalid`]: `spec` has a name or a lease, or the parent is itself a child.
    /// - The errors of [`Cluster::children`].
    #[doc(hidden)]
    pub fn add_child(&self, after: Option<u64>, spec: AllocationSpec) -> Result<bool, Error> {
        // We look first, so that we notice below if a rival's child has taken the memory.
        let memory_check = self.check_memory_for_child(&spec);
        // `after` can't be the command's condition, because `None` becomes true again when the
        // children are freed. A delayed copy of the command would then add its child a second time.
        let ChildrenPage {
            version, children, ..
        } = self.children_page(u32::MAX)?;
        if children.last().map(|child| child.generation) != after {
            return Ok(false);
        }
        memory_check?;
        let command = Command::AddChild {
            parent: self.parent_id()?,
            version,
            spec,
        };
        match self.send_idempotent(command) {
            Ok(_) => Ok(true),
            Err(error) if error.is_metadata(Status::Exists) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Atomically frees all children of this [handle](Cluster::open)'s allocation, if the first one
    /// has the generation `first`. Otherwise this does nothing.
    ///
    /// # Errors
    ///
    /// The errors of [`Cluster::children`].
    #[doc(hidden)]
    pub fn free_children(&self, first: u64) -> Result<(), Error> {
        let parent = self.parent_id()?;
        let reply = self.send_idempotent(Command::FreeChildren { parent, first })?;
        self.whole().await_freed(&reply.ended_on, reply.index);
        Ok(())
    }

    fn children_page(&self, from: u32) -> Result<ChildrenPage, Error> {
        let parent = self.parent_id()?;
        match self.query(&Query::Children { parent, from })? {
            QueryResult::Children(Some(page)) => Ok(page),
            QueryResult::Children(None) => Err(Error::not_found(parent.gone_message())),
            _ => Err(self.unexpected_reply()),
        }
    }

    fn parent_id(&self) -> Result<ParentId, Error> {
        let Some(allocation) = self.allocation() else {
            let message = "only an allocation has children: use a handle from `Cluster::open`";
            return Err(Error::Usage(message.to_owned()));
        };
        Ok(ParentId {
            addr: allocation.addr,
            generation: allocation.generation,
        })
    }

    /// Sends a command that needs no session, because it is safe to execute it several times.
    fn send_idempotent(&self, command: Command) -> Result<CommandReply, Error> {
        // The random ID only serves to route the reply back to us.
        let request = CommandRequest {
            session: Uuid::new_v4(),
            ..CommandRequest::without_session(command)
        };
        send_command(self, &request, Instant::now() + self.pool(0).timeout())
    }
}
