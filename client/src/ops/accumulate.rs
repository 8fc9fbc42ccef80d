//! Accumulation: element-wise sums, minima and maxima that the servers compute in place.

use mcomp_wire::{AccumulateOp, Accumulation, ElementType, Pattern, Source};

use crate::ops::list::{Action, List};
use crate::{Cluster, Error};

impl Cluster {
    /// Combines `operands` into memory element by element, for example by adding them. The elements
    /// are those that `pattern` selects at each of the `starts`, as in [`Cluster::write_strided`],
    /// and the operands are little-endian.
    ///
    /// All operands take effect, even if ranges repeat or overlap. Each element is updated
    /// atomically, but the call as a whole is not atomic. The operands can lie in a
    /// [`Mapping`](crate::Mapping), even one of the memory that is being updated.
    ///
    /// The call takes as many round trips as [`Cluster::gather`]. Within each piece, we first
    /// combine the operands of a repeated start in their order, and send only the result. A sum of
    /// floats can therefore be rounded differently than if they were added one by one, but always
    /// in the same way. For 16-bit floats, we combine them in `f32`.
    ///
    /// No operand is ever applied twice, even if a server is killed during the call.
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "accumulate", &ArraySpec::new(&[4096]))?;
    /// # let sums = array.handle();
    /// # use mcomp_client::{AccumulateOp, ElementType, Pattern};
    /// // Add 0.5 to the float64 at offset 64, and twice to the one at offset 0.
    /// let halves = 0.5f64.to_le_bytes().repeat(3);
    /// sums.accumulate_strided(
    ///     AccumulateOp::Add,
    ///     ElementType::F64,
    ///     &[0, 64, 0],
    ///     &Pattern::new(8, &[])?,
    ///     halves.as_slice().into(),
    /// )?;
    /// assert_eq!(sums.read_vec(0, 8)?, 1f64.to_le_bytes());
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Unaligned`]: an address is not a multiple of the element size.
    /// - [`Error::Usage`]: the pattern's run or one of its strides is not a multiple of the element
    ///   size, or `operands` doesn't have exactly the length of the selected bytes.
    /// - [`Error::Unknown`]: each operand was applied either once or not at all.
    pub fn accumulate_strided(
        &self,
        op: AccumulateOp,
        element: ElementType,
        starts: &[u64],
        pattern: &Pattern,
        operands: Source<'_>,
    ) -> Result<(), Error> {
        let action = Action::Accumulate(Accumulation { op, element }, operands);
        self.change_list(List::new(action, starts, pattern))
    }
}
