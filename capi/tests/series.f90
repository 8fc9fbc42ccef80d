! Creates a time series of fields, appends to it, and prints the path of a snapshot. test_capi.py
! checks the values.
include "mcomp.f90"

program series
    use mcomp
    implicit none

    integer(c_int64_t), parameter :: empty(3) = [0, 2, 3], limits(3) = [4, 2, 3]
    integer(c_int64_t) :: first
    integer :: i
    real(c_double) :: field(2, 3), fields(2, 2, 3)
    logical(c_bool) :: mask(2) = [.true., .false.]
    character(:), allocatable :: text
    type(c_ptr) :: cluster, old, array

    call check(mcomp_connect(cluster))
    call check(mcomp_create_array(cluster, "series", "int8", limits, old))
    call check(mcomp_dim_name(old, 1, text))
    if (text /= "") error stop text
    if (mcomp_append(old, [1_c_int8_t]) /= mcomp_usage) error stop "appended to a fixed array"
    if (mcomp_create_array(cluster, "series", "float64", empty, array, order="C", &
        maxshape=limits) /= mcomp_no) error stop "replaced"
    if (mcomp_create_array(cluster, "other", "float64", empty, array, dims=["x"]) &
        /= mcomp_usage) error stop "too few dims"
    if (mcomp_create_array(cluster, "other", "float64", empty, array, maxshape=limits(:2)) &
        /= mcomp_usage) error stop "too short a maxshape"
    call check(mcomp_create_array(cluster, "series", "float64", empty, array, maxshape=limits, &
        order="C", dims=["time", "x   ", "y   "], split=.true., replace=.true.))
    call check(mcomp_dim_name(array, 2, text))
    if (text /= "x" .or. len(text) /= 1) error stop text
    if (mcomp_dim_name(array, 0, text) /= mcomp_usage) error stop "dimension 0"

    field = reshape([(i, i = 1, 6)], [2, 3])
    fields(1, :, :) = 10 * field
    fields(2, :, :) = 100 * field
    call check(mcomp_append(array, field))
    call check(mcomp_append(array, fields, first))
    if (first /= 2) error stop "first"
    if (mcomp_append(array, transpose(field)) /= mcomp_usage) error stop "transposed"
    if (mcomp_append(array, real(field, c_float)) /= mcomp_usage) error stop "float32"
    if (mcomp_append(array, fields) /= mcomp_usage) error stop "beyond maxshape"

    call check(mcomp_create_array(cluster, "mask", "bool", empty(:1), array, order="C", &
        maxshape=limits(:1)))
    call check(mcomp_append(array, mask))
    call check(mcomp_put_patch(array, [first], [first], mask(1)))
    call check(mcomp_get_patch(array, [first - 1], [first], mask))
    if (.not. all(mask)) error stop "mask"

    if (mcomp_snapshot(cluster) /= mcomp_usage) error stop "no folder"
    if (mcomp_snapshot(cluster, temporary=.false.) /= mcomp_usage) error stop "not temporary"
    call check(mcomp_snapshot(cluster, temporary=.true.))
    call check(mcomp_snapshot(cluster, text, temporary=.true.))
    print "(a)", text

contains

    subroutine check(code)
        integer(c_int), intent(in) :: code
        if (code /= mcomp_ok) error stop mcomp_message()
    end subroutine
end program
