//! Runs one target of mcomp-fuzz with libFuzzer. The variable `MCOMP_TEST_FUZZ_TARGET` has its
//! name.
#![no_main]

use std::sync::LazyLock;

use mcomp_fuzz::Target;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("MCOMP_TEST_FUZZ_TARGET")
        .expect("MCOMP_TEST_FUZZ_TARGET is set: use scripts/stress/fuzz");
    Target::named(&name)
        .unwrap_or_else(|| panic!("there is no target {name}: see tests/fuzz/src/lib.rs"))
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| (TARGET.run)(data));
