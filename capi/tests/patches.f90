! The array calls of the Fortran module, on a cluster of three servers. test_capi.py makes the array
! "py/rows", and checks "f/grid".
include "mcomp.f90"

program patches
    use mcomp
    implicit none

    integer, parameter :: long = c_int64_t
    integer(long), parameter :: lo(2) = [2, 99], hi(2) = [4, 105], one(1) = 1, two(1) = 2
    type(c_ptr) :: cluster, grid

    call check(mcomp_connect(cluster))
    call check(mcomp_create_array(cluster, "f/grid", "f8", [50_long, 300_long], grid, split=.true.))
    call use_buffers_of_all_shapes()
    call use_all_types()
    call reject_bad_arguments()
    call find_the_patches_of_servers()
    call read_an_array_in_order_c()
    call use_byte_offsets()

contains

    ! Leaves grid(2:4, 99:105) = 3 * reshape([1, ..., 21], [3, 7]).
    subroutine use_buffers_of_all_shapes()
        real(c_double) :: exact(3, 7), large(9, 8), flat(30), scalar, cube(3, 1, 7)
        integer :: i
        exact = reshape([(real(i, c_double), i = 1, 21)], [3, 7])
        call check(mcomp_put_patch(grid, lo, hi, exact))

        large = -1
        call check(mcomp_get_patch(grid, lo, hi, large))
        call expect(all(nint(large(:3, :7)) == nint(exact)) .and. count(large < 0) == 72 - 21)
        call check(mcomp_accumulate_patch(grid, lo, hi, large))
        call add_from_an_assumed_size(large)
        call check(mcomp_accumulate_patch(grid, lo, hi, exact, op=mcomp_max))

        large = -1
        call check(mcomp_get_patch(grid, lo, hi, large(9:1:-4, 2:)))
        call expect(all(nint(large(9:1:-4, 2:)) == nint(3 * exact)) .and. count(large < 0) == 51)
        call check(mcomp_put_patch(grid, lo, hi, large(9:1:-4, 2:)))
        call check(mcomp_get_patch(grid, lo, hi, flat))
        call expect(all(nint(flat(:21)) == [(3 * i, i = 1, 21)]))
        call check(mcomp_get_patch(grid, lo, hi, cube))
        call expect(all(nint(cube(:, 1, :)) == nint(3 * exact)))
        call check(mcomp_get_patch(grid, hi, hi, scalar))
        call expect(nint(scalar) == 63)
        call check(mcomp_put_patch(grid, hi, lo, flat(:0)))
    end subroutine

    subroutine add_from_an_assumed_size(values)
        real(c_double), intent(in) :: values(9, *)
        call check(mcomp_accumulate_patch(grid, lo, hi, values))
    end subroutine

    ! Each type passes only if its three functions name the right dtype.
    subroutine use_all_types()
        integer(c_int8_t) :: i1 = 3
        integer(c_int16_t) :: i2 = 3
        integer(c_int32_t) :: i4 = 3
        integer(c_int64_t) :: i8 = 3
        real(c_float) :: f4 = 3
        complex(c_float_complex) :: c8 = (0, 3)
        complex(c_double_complex) :: c16 = (0, 3)
        type(c_ptr) :: a
        a = vector("i1")
        call check(mcomp_put_patch(a, two, two, i1))
        call check(mcomp_accumulate_patch(a, two, two, i1))
        call check(mcomp_get_patch(a, two, two, i1))
        a = vector("i2")
        call check(mcomp_put_patch(a, two, two, i2))
        call check(mcomp_accumulate_patch(a, two, two, i2))
        call check(mcomp_get_patch(a, two, two, i2))
        a = vector("i4")
        call check(mcomp_put_patch(a, two, two, i4))
        call check(mcomp_accumulate_patch(a, two, two, i4))
        call check(mcomp_get_patch(a, two, two, i4))
        a = vector("i8")
        call check(mcomp_put_patch(a, two, two, i8))
        call check(mcomp_accumulate_patch(a, two, two, i8))
        call check(mcomp_get_patch(a, two, two, i8))
        a = vector("f4")
        call check(mcomp_put_patch(a, two, two, f4))
        call check(mcomp_accumulate_patch(a, two, two, f4))
        call check(mcomp_get_patch(a, two, two, f4))
        a = vector("c8")
        call check(mcomp_put_patch(a, two, two, c8))
        call check(mcomp_accumulate_patch(a, two, two, c8))
        call check(mcomp_get_patch(a, two, two, c8))
        a = vector("c16")
        call check(mcomp_put_patch(a, two, two, c16))
        call check(mcomp_accumulate_patch(a, two, two, c16))
        call check(mcomp_get_patch(a, two, two, c16))
        call expect(all([integer :: i1, i2, i4, int(i8), nint(f4), nint(c8%im), nint(c16%im)] == 6))
    end subroutine

    type(c_ptr) function vector(dtype)
        character(*), intent(in) :: dtype
        call check(mcomp_create_array(cluster, "f/" // dtype, dtype, two, vector))
    end function

    subroutine reject_bad_arguments()
        real(c_double) :: x(3, 7), flat(20), cube(3, 7, 2)
        integer(long) :: first(2), last(1)
        x = 0
        call rejected(mcomp_put_patch(grid, lo, hi, real(x, c_float)), 'not "float32"')
        call rejected(mcomp_put_patch(grid, lo, hi, transpose(x)), "of shape [3, 7]")
        call rejected(mcomp_put_patch(grid, lo, hi, x(:, :6)), "shape [3, 6] don't fit")
        call rejected(mcomp_get_patch(grid, lo, hi, flat), "shape [20] don't fit")
        call rejected(mcomp_get_patch(grid, lo, hi, x(1, 1)), "shape [] don't fit")
        call rejected(mcomp_get_patch(grid, lo, hi, cube), "shape [3, 7, 2] don't fit")
        call rejected(mcomp_put_patch(grid, lo - 2, hi - 2, x), "lo is [0, 97]")
        call rejected(mcomp_put_patch(grid, lo + 47, hi + 47, x), "shape [50, 300]")
        call rejected(mcomp_put_patch(grid, one, hi, x), "sizes [1, 2]")
        call rejected(mcomp_put_patch(grid, one, two, flat), "not 1 dimensions")
        call rejected(mcomp_accumulate_patch(grid, lo, hi, x, op=9), "`op` is 9")
        call rejected(mcomp_local_patch(grid, first, last), "sizes [2, 1]")
    end subroutine

    subroutine find_the_patches_of_servers()
        integer(long) :: first(2), last(2)
        integer(c_int32_t) :: server
        type(c_ptr) :: a
        call check(mcomp_local_patch(grid, first, last))
        call expect(all([first, last] == [1, 1, 50, 300]))
        call check(mcomp_shard(grid, mcomp_shard_count(grid) - 2, server))
        call check(mcomp_server_patch(grid, server, first, last))
        call expect(all([first, last] == [1, 104, 50, 205]))
        call check(mcomp_local_server(cluster, server))
        call check(mcomp_create_array(cluster, "f/on", "f8", hi, a, servers=[server + 1]))
        call check(mcomp_server_patch(a, server, first, last))
        call expect(last(2) < first(2))
    end subroutine

    ! In Python, the array is [[0, 1, 2], [3, 4, 5]], with padded rows.
    subroutine read_an_array_in_order_c()
        character(:), allocatable :: dtype
        integer(long), allocatable :: lengths(:), strides(:)
        integer(long) :: values(2, 3)
        type(c_ptr) :: rows
        call check(mcomp_open(cluster, "py/rows", rows))
        call check(mcomp_describe_array(rows, dtype, lengths, strides))
        call expect(dtype == "int64" .and. all([lengths, strides] == [2, 3, 32, 8]))
        call check(mcomp_get_patch(rows, [one, one], lengths, values))
        call expect(all(values(2, :) == [3, 4, 5]))
    end subroutine

    subroutine use_byte_offsets()
        integer(long), parameter :: offsets(2) = [8, 0]
        integer(c_size_t), parameter :: count = 2, bytes = 8
        integer(long) :: words(2)
        type(c_ptr) :: a
        a = vector("u8")
        call check(mcomp_fill(a, 0_long, mcomp_size(a), 1_c_int8_t))
        call check(mcomp_scatter(a, offsets, count, bytes, [5_long, 6_long]))
        call check(mcomp_accumulate(a, mcomp_add, mcomp_uint64, offsets, count, bytes, offsets))
        call check(mcomp_compare_exchange(a, 0_long, 6_long, 7_long))
        call check(mcomp_gather(a, offsets, count, bytes, words))
        call expect(all(words == [13, 7]))
    end subroutine

    subroutine check(code)
        integer(c_int), intent(in) :: code
        if (code /= mcomp_ok) error stop mcomp_message()
    end subroutine

    subroutine expect(condition)
        logical, intent(in) :: condition
        if (.not. condition) error stop "a value is wrong"
    end subroutine

    subroutine rejected(code, words)
        integer(c_int), intent(in) :: code
        character(*), intent(in) :: words
        character(:), allocatable :: message
        message = mcomp_message()
        if (code /= mcomp_usage .or. index(message, words) == 0) error stop words // ": " // message
    end subroutine
end program
