//! Reads the kernel's view of a TCP connection (`TCP_INFO`), for which our socket libraries have no
//! safe function.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// How long, and how often, the kernel has tried in vain to get an acknowledgement from a peer.
#[derive(Clone, Copy, Debug)]
pub struct TcpSilence {
    /// The time since the peer's last acknowledgement.
    pub duration: Duration,
    /// The number of consecutive retransmissions, or of keepalive or zero-window probes, without an
    /// answer. gVisor always reports 0.
    pub attempts: u8,
}

impl TcpSilence {
    /// Returns `None` unless `socket` is a TCP socket.
    pub fn of(socket: BorrowedFd<'_>) -> Option<TcpSilence> {
        let info = tcp_info(socket)?;
        Some(TcpSilence {
            duration: Duration::from_millis(info.tcpi_last_ack_recv.into()),
            attempts: info.tcpi_retransmits.max(info.tcpi_probes),
        })
    }
}

/// How far the bytes of a TCP connection have moved, in both directions together.
#[derive(Clone, Copy, Debug)]
pub struct TcpTraffic {
    /// The bytes that have arrived, plus those that the peer has acknowledged. This stays zero in
    /// sandboxes that don't count them.
    pub bytes: u64,
    /// The time since the last of these bytes moved, accurate to a timer tick.
    pub idle: Duration,
}

impl TcpTraffic {
    /// Returns `None` unless `socket` is a TCP socket.
    pub fn of(socket: BorrowedFd<'_>) -> Option<TcpTraffic> {
        let info = tcp_info(socket)?;
        // Neither of these timestamps alone shows that our bytes move. We keep retransmitting into
        // a dead link, and a frozen peer's kernel keeps acknowledging our probes.
        let send_idle_ms = info.tcpi_last_data_sent.max(info.tcpi_last_ack_recv);
        let idle_ms = send_idle_ms.min(info.tcpi_last_data_recv);
        Some(TcpTraffic {
            bytes: info.tcpi_bytes_acked + info.tcpi_bytes_received,
            idle: Duration::from_millis(idle_ms.into()),
        })
    }
}

fn tcp_info(socket: BorrowedFd<'_>) -> Option<libc::tcp_info> {
    // SAFETY: the struct consists of integers, for which zero is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut len = size_of_val(&info) as libc::socklen_t;
    // SAFETY: both pointers are valid, and the kernel writes at most `len` bytes.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut len,
        )
    };
    (result == 0).then_some(info)
}
