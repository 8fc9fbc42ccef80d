//! The Rust side of python/tests/test_languages.py. It executes one JSON command per line of stdin,
//! and prints one line for each.

use std::io;

use mcomp_client::array::{ArraySpec, Dtype, Placement, UntypedArray};
use mcomp_client::{Array, Cluster, Error};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Command {
    Create {
        name: String,
        dtype: String,
        order: String,
        shape: Vec<u64>,
        maxshape: Option<Vec<u64>>,
        dims: Option<Vec<String>>,
        split: Vec<u32>,
    },
    Shards(String),
    Append(String, Vec<i64>),
    Resize(String, u64),
}

fn execute(cluster: &Cluster, command: Command) -> Result<Value, Error> {
    match command {
        Command::Create {
            name,
            dtype,
            order,
            shape,
            maxshape,
            dims,
            split,
        } => {
            let spec = ArraySpec {
                order: order.parse()?,
                maxshape,
                dims,
                placement: Placement::Split(split),
                ..ArraySpec::new(&shape)
            };
            let dtype = Dtype::number(&dtype).expect("a number");
            Ok(json!(
                UntypedArray::create(cluster, &name, dtype, &spec)?.dims()?
            ))
        }
        Command::Shards(name) => {
            let shards = UntypedArray::attach(cluster, &name)?.shards()?.into_iter();
            let listed = shards.map(|(server, rows)| json!([server, rows.start, rows.end]));
            Ok(listed.collect())
        }
        Command::Append(name, values) => {
            Ok(json!(Array::attach(cluster, &name)?.append(&values)?.start))
        }
        Command::Resize(name, length) => {
            UntypedArray::attach(cluster, &name)?.resize(length)?;
            Ok(Value::Null)
        }
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = Cluster::from_env()?;
    for line in io::stdin().lines() {
        println!("{}", execute(&cluster, serde_json::from_str(&line?)?)?);
    }
    Ok(())
}
