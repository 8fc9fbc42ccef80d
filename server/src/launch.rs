//! Detects how this server was started. Health reports need this to suggest commands that fit the
//! installation, such as `systemctl` for a systemd service.

use std::path::Path;

use mcomp_config::Config;
use mcomp_net::own_user;
use mcomp_wire::control::Launch;

/// Describes how this process was started.
pub(crate) fn describe(config: &Config) -> Launch {
    let (file, base_dir) = config.location();
    let text = |path: &Path| path.to_string_lossy().into_owned();
    Launch {
        unit: own_unit(),
        user: own_user(),
        config: text(&file),
        base_dir: base_dir.as_deref().map(text),
    }
}

/// Returns the name of the systemd service whose main process we are, if any. We compare process
/// IDs because a service's child processes inherit its environment and its cgroup.
fn own_unit() -> Option<String> {
    let main_pid: u32 = std::env::var("SYSTEMD_EXEC_PID").ok()?.parse().ok()?;
    if main_pid != std::process::id() {
        return None;
    }
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    unit_in(&groups)
}

/// Extracts the name of the systemd system service from the contents of `/proc/self/cgroup`. User
/// services are ignored.
fn unit_in(groups: &str) -> Option<String> {
    let of_system = groups.lines().filter(|line| !line.contains("/user@"));
    let mut leaves = of_system.filter_map(|line| line.rsplit('/').next());
    leaves
        .find_map(|leaf| leaf.strip_suffix(".service"))
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_services_of_the_system_are_units() {
        let unit = unit_in("1:cpu:/\n0::/system.slice/system-mcomp.slice/mcomp-server@1.service\n");
        assert_eq!(unit.as_deref(), Some("mcomp-server@1"));
        assert_eq!(
            unit_in("0::/user.slice/user-7.slice/user@7.service/app.slice/mcomp.service\n"),
            None
        );
        assert_eq!(
            unit_in("0::/user.slice/user-7.slice/session-2.scope\n"),
            None
        );
    }
}
