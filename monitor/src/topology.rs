//! Zones and voters of a cluster. They decide which servers may fail or stop together.

use mcomp_client::meta::{ConsensusReport, MembersReport};
use mcomp_config::Config;
use mcomp_wire::zones::ZoneWarning;

/// Places of the copies of the memory and of the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Number of copies of each block.
    pub replicas: u32,
    /// Zone of each server, by id.
    pub zones: Vec<String>,
    /// The servers that vote. `None` if no server has named them.
    pub voters: Option<Vec<u32>>,
    /// The list of servers, with the changes in progress. `None` if no server has sent one.
    pub list: Option<MembersReport>,
    /// Whether the leader waits until all servers have stored the final voters.
    pub is_changing: bool,
}

impl Topology {
    /// The topology according to a configuration, which does not know the voters.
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

    /// The topology according to the replies of a server. A missing reply changes nothing.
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

    /// The servers of a zone.
    pub fn servers_in(&self, zone: &str) -> Vec<u32> {
        (0..)
            .zip(&self.zones)
            .filter(|(_, own)| *own == zone)
            .map(|(server, _)| server)
            .collect()
    }

    /// The warning of zones that hold a majority.
    pub fn zone_warning(&self) -> Option<ZoneWarning> {
        let zones: Vec<&str> = self.zones.iter().map(String::as_str).collect();
        ZoneWarning::find(&zones, self.replicas, self.voters.as_deref())
    }
}
