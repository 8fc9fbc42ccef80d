//! A cluster's zones and Raft voters, which determine the sets of servers that can fail or be
//! stopped together without an outage.

use mcomp_client::meta::{ConsensusReport, MembersReport};
use mcomp_config::Config;
use mcomp_wire::zones::ZoneWarning;

/// How a cluster's memory replicas and Raft voters are distributed over its servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Number of replicas of each block.
    pub replicas: u32,
    /// The zone (failure domain) of each server, indexed by server ID.
    pub zones: Vec<String>,
    /// IDs of the Raft voters, or `None` if no server has reported them.
    pub voters: Option<Vec<u32>>,
    /// The member list, including any membership changes in progress. `None` if no server has
    /// returned it.
    pub list: Option<MembersReport>,
    /// Whether the Raft configuration has yet to settle: there is a leader, but not every server
    /// has stored a full set of voters, or a voter has lost its log or is leaving.
    pub is_changing: bool,
}

impl Topology {
    /// Builds the topology from the configuration alone. The Raft voters remain unknown, because
    /// only the servers know them.
    pub fn listed(config: &Config) -> Topology {
        let zones = config
            .servers()
            .iter()
            .map(|server| server.zone.clone())
            .collect();
        Topology {
            replicas: config.replicas(),
            zones,
            voters: None,
            list: None,
            is_changing: false,
        }
    }

    /// Updates the topology from a server's member list and Raft status. If either report is
    /// missing, we keep the zones or voters that we knew before.
    #[must_use]
    pub(crate) fn with_reports(
        mut self,
        members: Option<&MembersReport>,
        consensus: Option<ConsensusReport>,
    ) -> Topology {
        if let Some(members) = members.filter(|members| !members.servers.is_empty()) {
            self.zones = members
                .servers
                .iter()
                .map(|record| record.location.zone.clone())
                .collect();
            self.list = Some(members.clone());
        }
        self.is_changing = consensus
            .as_ref()
            .is_some_and(|report| report.leader.is_some() && !report.is_ready);
        let voters = consensus
            .map(|report| report.voters)
            .filter(|voters| !voters.is_empty());
        Topology {
            voters: voters.or(self.voters),
            ..self
        }
    }

    /// Returns the IDs of the servers in `zone`.
    pub fn servers_in(&self, zone: &str) -> Vec<u32> {
        (0..)
            .zip(&self.zones)
            .filter(|(_, own)| *own == zone)
            .map(|(server, _)| server)
            .collect()
    }

    /// Returns a warning if losing a single zone would cause an outage, because that zone holds a
    /// majority of the Raft voters or of some block's replicas.
    pub fn zone_warning(&self) -> Option<ZoneWarning> {
        let zones: Vec<&str> = self.zones.iter().map(String::as_str).collect();
        ZoneWarning::find(&zones, self.replicas, self.voters.as_deref())
    }
}
