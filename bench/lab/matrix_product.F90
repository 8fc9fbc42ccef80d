! capi/examples/matrix_product.f90 on Global Arrays: the same distribution, tasks and output.
! Debian's library needs -fdefault-integer-8.
program matrix_product
    use, intrinsic :: iso_c_binding
    use mpi_f08, only: mpi_init, mpi_finalize, mpi_wtime
    implicit none
#include "mafdecls.fh"
#include "global.fh"

    integer :: a, b, c, counter, n, block, me, ranks
    real(c_double) :: started

    call mpi_init()
    call ga_initialize()
    if (.not. ma_init(mt_dbl, 2**20, 2**20)) error stop "ma_init has failed"
    me = ga_nodeid()
    ranks = ga_nnodes()
    n = argument(1)
    block = argument(2)

    a = new_matrix("a")
    b = new_matrix("b")
    c = new_matrix("c")
    if (.not. nga_create(mt_int, 1, [1], "counter", [1], counter)) error stop "no counter"
    call ga_zero(c)
    call ga_zero(counter)

    call fill_factors()
    call ga_sync()
    started = mpi_wtime()
    call multiply()
    call ga_sync()

    if (me == 0) then
        print '(g0.6, " seconds")', mpi_wtime() - started
        call check_product()
    end if
    call ga_sync()
    call ga_terminate()
    call mpi_finalize()

contains

    ! Each rank holds whole columns, as each server of mcomp does.
    integer function new_matrix(name) result(handle)
        character(*), intent(in) :: name
        if (.not. nga_create(mt_dbl, 2, [n, n], name, [n, -1], handle)) error stop "no matrix"
    end function

    subroutine fill_factors()
        real(c_double) :: rows(n)
        integer :: i, j
        rows = [(real(i, c_double), i = 1, n)]
        do j = me + 1, n, ranks
            call nga_put(a, [1, j], [n, j], rows + real(2 * j, c_double), [n])
            call nga_put(b, [1, j], [n, j], rows - real(3 * j, c_double), [n])
        end do
    end subroutine

    subroutine multiply()
        real(c_double), allocatable :: a_block(:, :), b_block(:, :), c_block(:, :)
        integer :: blocks, task, lo(3), hi(3), m(3)
        integer, parameter :: i = 1, j = 2, k = 3

        allocate (a_block(block, block), b_block(block, block))
        blocks = (n + block - 1) / block
        do
            task = nga_read_inc(counter, [1], 1)
            if (task >= blocks**3) exit
            lo = block * mod([task, task / blocks, task / blocks**2], blocks) + 1
            hi = min(lo + block - 1, n)
            m = hi - lo + 1
            call nga_get(a, lo([i, k]), hi([i, k]), a_block, [block])
            call nga_get(b, lo([k, j]), hi([k, j]), b_block, [block])
            c_block = matmul(a_block(:m(i), :m(k)), b_block(:m(k), :m(j)))
            call nga_acc(c, lo([i, j]), hi([i, j]), c_block, [m(i)], 1.0_c_double)
        end do
    end subroutine

    subroutine check_product()
        real(c_double) :: column(n)
        integer :: i, j, sum_k, sum_k2
        sum_k = n * (n + 1) / 2
        sum_k2 = n * (n + 1) * (2 * n + 1) / 6
        do j = 1, n
            call nga_get(c, [1, j], [n, j], column, [n])
            do i = 1, n
                if (nint(column(i)) /= (i - 6 * j) * sum_k + 2 * sum_k2 - 3 * i * j * n) then
                    error stop "the product is wrong"
                end if
            end do
        end do
        print '(a)', "the product is right"
    end subroutine

    integer function argument(position)
        integer, intent(in) :: position
        character(20) :: word
        call get_command_argument(position, word)
        read (word, *) argument
    end function
end program
