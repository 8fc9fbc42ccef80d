//! Counts in shared memory how often it has been run. The manual shows this program.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     cargo run -p mcomp-client --example counter
//!
//! Each run gets a different number, no matter which machine it is on.

use mcomp_client::Cluster;
use mcomp_config::{Config, Search};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Reads ./mcomp.cfg, or the file that $MCOMP_CONFIG names.
    let config = Config::load(&Search::of_process(None))?;
    let cluster = Cluster::connect(&config)?;
    cluster.write_at(0, b"hello from Rust")?;
    println!("{}", String::from_utf8(cluster.read_vec(0, 15)?)?);
    // The servers add only once, even if the client has to resend the request.
    let runs = cluster.fetch_add(8192, 1)?;
    println!("runs before this one: {runs}");
    Ok(())
}
