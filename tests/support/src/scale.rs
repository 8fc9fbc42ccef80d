//! The length of random tests and the depth of models, from the factor `MCOMP_TEST_SCALE`.
//!
//! Each test states its length at the scale 1, which is the default and the scale of CI.

const VARIABLE: &str = "MCOMP_TEST_SCALE";

/// `count` times the scale, and at least 1.
pub fn scaled(count: u64) -> u64 {
    Scale::from_env().times(count)
}

/// Number of times that 1 can be doubled within the scale: 0 below a scale of 2, and 3 at a scale
/// of 10.
///
/// A model adds this to its depth, because its states grow exponentially with the depth.
pub fn doublings() -> u32 {
    Scale::from_env().doublings()
}

/// A positive and finite factor.
struct Scale(f64);

impl Scale {
    fn from_env() -> Scale {
        let Some(text) = std::env::var_os(VARIABLE) else {
            return Scale(1.0);
        };
        let scale = text.to_str().and_then(Scale::parse);
        scale.unwrap_or_else(|| {
            panic!("{VARIABLE}={text:?} is not a positive number; use one such as 0.5 or 10")
        })
    }

    fn parse(text: &str) -> Option<Scale> {
        let factor: f64 = text.parse().ok()?;
        (factor.is_finite() && factor > 0.0).then_some(Scale(factor))
    }

    fn times(&self, count: u64) -> u64 {
        let product = (count as f64 * self.0).round();
        (product as u64).max(1)
    }

    fn doublings(&self) -> u32 {
        self.0.max(1.0).log2() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_linear_and_depths_are_logarithmic() {
        for (text, count, doublings) in [
            ("0.001", 1, 0),
            ("0.2", 2, 0),
            ("1", 12, 0),
            ("2", 24, 1),
            ("10", 120, 3),
        ] {
            let scale = Scale::parse(text).unwrap();
            assert_eq!(
                (scale.times(12), scale.doublings()),
                (count, doublings),
                "{text}"
            );
        }
    }

    #[test]
    fn only_positive_numbers_are_scales() {
        for text in ["", "0", "-1", "inf", "NaN", "1,5", "long"] {
            assert!(Scale::parse(text).is_none(), "{text}");
        }
    }
}
