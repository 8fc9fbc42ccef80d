! Prints which keys are pending, and then makes each keyed call of test_capi.py twice.
include "mcomp.f90"

program keyed_calls
    use mcomp
    implicit none

    integer(c_int64_t), parameter :: lo(2) = [5, 2], hi(2) = [6, 3], rows(2) = [600, 1]
    integer(c_int64_t), parameter :: values(2, 3) = reshape([1, 4, 2, 5, 3, 6], [2, 3])
    character(8), parameter :: keys(3) = [character(8) :: "patch", "röws", "unused"]
    logical, allocatable :: is_pending(:)
    integer(c_int64_t) :: first
    integer :: attempt
    type(c_ptr) :: cluster, sums, history, round

    call check(mcomp_connect(cluster))
    call check(mcomp_open(cluster, "sums", sums))
    call check(mcomp_open(cluster, "log", history))
    call check(mcomp_open(cluster, "round", round))
    call check(mcomp_pending(sums, keys, is_pending))
    print *, merge(1, 0, is_pending)

    do attempt = 1, 2
        call check(mcomp_accumulate_patch(sums, lo, hi, values, once=keys(1)))
        call check(mcomp_accumulate_rows_once(sums, rows, values, once=keys(2)))
        call check(mcomp_append(history, values, first, once="append"))
        if (first /= 2) error stop "first"
    end do

    if (mcomp_accumulate_rows_once(sums, rows, 2 * values, once=keys(2)) /= mcomp_key_reused) &
        error stop "other values"
    call check(mcomp_accumulate_patch(sums, lo, hi, -values, once=keys(1), check_values=.false.))
    call check(mcomp_accumulate_rows_once(sums, rows, -values, once=keys(2), check_values=.false.))
    call check(mcomp_append(history, -values, once="append", check_values=.false.))
    if (mcomp_accumulate_rows_once(sums, rows(:1), values, once=keys(3)) /= mcomp_usage) &
        error stop "too few rows"
    if (mcomp_accumulate_patch(sums, lo, hi, values, mcomp_max, keys(3)) /= mcomp_usage) &
        error stop "a maximum with a key"
    call check(mcomp_forget(round))

contains

    subroutine check(code)
        integer(c_int), intent(in) :: code
        if (code /= mcomp_ok) error stop mcomp_message()
    end subroutine
end program
