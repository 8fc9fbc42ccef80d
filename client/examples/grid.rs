//! Creates an array that Python can attach, and changes a column and a row. The manual shows this
//! program.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     cargo run -p mcomp-client --example grid

use mcomp_client::{Array, ArraySpec, Cluster, Error};

fn main() -> Result<(), Error> {
    // Reads ./mcomp.cfg, or the file that $MCOMP_CONFIG names.
    let cluster = Cluster::from_env()?;

    let spec = ArraySpec::new(&[3, 2]).replace();
    let grid = Array::<f64>::create(&cluster, "grid", &spec)?;
    // Write the first column: 3 x 1 elements, starting at (0, 0).
    grid.patch(&[0, 0], &[3, 1])?.write(&[1.0, 2.0, 3.0])?;
    // The servers add to the last row, so no concurrent addition is lost.
    grid.rows(&[2])?.add(&[0.5, 0.5])?;

    println!("{:?}", grid.all()?.to_vec()?);
    Ok(())
}
