//! Creates an array that Python can attach, and changes a column and a row. The manual shows this
//! program.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     cargo run -p mcomp-client --example grid

use mcomp_client::Cluster;
use mcomp_client::array::{Array, ArraySpec};
use mcomp_config::{Config, Search};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Reads ./mcomp.cfg, or the file that $MCOMP_CONFIG names.
    let config = Config::load(&Search::of_process(None))?;
    let cluster = Cluster::connect(&config)?;

    let spec = ArraySpec {
        replace: true,
        ..ArraySpec::of::<f64>(&[3, 2])
    };
    let grid = Array::create(&cluster, "grid", &spec)?;
    // Write the first column: 3 x 1 elements, starting at (0, 0).
    grid.patch(&[0, 0], &[3, 1])?.write(&[1.0, 2.0, 3.0])?;
    // The servers add to the last row, so no concurrent addition is lost.
    grid.rows(&[2])?.add(&[0.5, 0.5])?;

    let values: Vec<f64> = grid.all()?.to_vec()?;
    println!("{values:?}");
    Ok(())
}
