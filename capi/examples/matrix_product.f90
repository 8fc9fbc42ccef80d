! Multiplies two matrices that are split over all servers, in the manner of Global Arrays. The MPI
! ranks draw tasks from a shared counter, so a faster rank does more of them. A task multiplies a
! block of A with a block of B, and adds the result to a block of C.
!
!     mpifort -O2 matrix_product.f90 $(pkg-config --cflags --libs mcomp) -o matrix_product
!     mpirun -n 4 ./matrix_product 1000 256      # rows of a matrix, and rows of a block
!
! The product stays in the cluster, where Python gets it with mcomp.attach("product/c"). Remove it
! before the next run, with `mcomp free product/c`.
include "mcomp.f90"

program matrix_product
    use mcomp
    use mpi_f08
    implicit none

    integer, parameter :: long = c_int64_t
    type(c_ptr) :: cluster, a, b, c, counter
    integer(long) :: n, block, lengths(2)
    integer :: me, ranks
    real(c_double) :: started

    call mpi_init()
    call mpi_comm_rank(mpi_comm_world, me)
    call mpi_comm_size(mpi_comm_world, ranks)
    n = argument(1)
    block = argument(2)

    call check(mcomp_connect(cluster))
    if (me == 0) then
        call check(mcomp_create_array(cluster, "product/a", "float64", [n, n], a, split=.true.))
        call check(mcomp_create_array(cluster, "product/b", "float64", [n, n], b, split=.true.))
        call check(mcomp_create_array(cluster, "product/c", "float64", [n, n], c, split=.true.))
        call check(mcomp_create_array(cluster, "product/counter", "int64", [1_long], counter))
    end if
    call mpi_barrier(mpi_comm_world)
    if (me /= 0) then
        call check(mcomp_open_array(cluster, "product/a", "float64", lengths, a))
        call check(mcomp_open_array(cluster, "product/b", "float64", lengths, b))
        call check(mcomp_open_array(cluster, "product/c", "float64", lengths, c))
        call check(mcomp_open(cluster, "product/counter", counter))
    end if

    ! A put or an accumulation is complete when it returns, so a barrier is all we need between
    ! the phases.
    call fill_factors()
    call mpi_barrier(mpi_comm_world)
    started = mpi_wtime()
    call multiply()
    call mpi_barrier(mpi_comm_world)

    if (me == 0) then
        print '(g0.6, " seconds")', mpi_wtime() - started
        call check_product()
        call check(mcomp_free(a))
        call check(mcomp_free(b))
        call check(mcomp_free(counter))
    end if
    call mpi_finalize()

contains

    ! Sets A(i, j) = i + 2j and B(i, j) = i - 3j. The ranks take turns with the columns.
    subroutine fill_factors()
        real(c_double) :: rows(n)
        integer(long) :: i, j
        rows = [(real(i, c_double), i = 1, n)]
        do j = me + 1, n, ranks
            call check(mcomp_put_patch(a, [1_long, j], [n, j], rows + real(2 * j, c_double)))
            call check(mcomp_put_patch(b, [1_long, j], [n, j], rows - real(3 * j, c_double)))
        end do
    end subroutine

    subroutine multiply()
        real(c_double), allocatable :: a_block(:, :), b_block(:, :), c_block(:, :)
        integer(long) :: blocks, task, lo(3), hi(3), m(3)
        ! The positions of the three indices of C(i, j) += A(i, k) * B(k, j) in lo, hi and m.
        integer, parameter :: i = 1, j = 2, k = 3

        allocate (a_block(block, block), b_block(block, block))
        blocks = (n + block - 1) / block
        do
            call check(mcomp_fetch_add(counter, 0_long, 1_long, task))
            if (task >= blocks**3) exit
            lo = block * mod([task, task / blocks, task / blocks**2], blocks) + 1
            hi = min(lo + block - 1, n)
            m = hi - lo + 1
            ! At the edge of a matrix, the patch fills only a corner of the buffer.
            call check(mcomp_get_patch(a, lo([i, k]), hi([i, k]), a_block))
            call check(mcomp_get_patch(b, lo([k, j]), hi([k, j]), b_block))
            c_block = matmul(a_block(:m(i), :m(k)), b_block(:m(k), :m(j)))
            call check(mcomp_accumulate_patch(c, lo([i, j]), hi([i, j]), c_block))
        end do
    end subroutine

    ! Compares C with its closed form. All numbers are integers, so there is no rounding.
    subroutine check_product()
        real(c_double) :: column(n)
        integer(long) :: i, j, sum_k, sum_k2
        sum_k = n * (n + 1) / 2
        sum_k2 = n * (n + 1) * (2 * n + 1) / 6
        do j = 1, n
            call check(mcomp_get_patch(c, [1_long, j], [n, j], column))
            do i = 1, n
                if (nint(column(i), long) /= (i - 6 * j) * sum_k + 2 * sum_k2 - 3 * i * j * n) then
                    error stop "the product is wrong"
                end if
            end do
        end do
        print '(a)', "the product is right"
    end subroutine

    integer(long) function argument(position)
        integer, intent(in) :: position
        character(20) :: word
        integer :: status
        call get_command_argument(position, word)
        read (word, *, iostat=status) argument
        if (status /= 0) argument = 0
        if (argument < 1) error stop "usage: matrix_product ROWS BLOCK_ROWS"
    end function

    subroutine check(code)
        integer(c_int), intent(in) :: code
        if (code /= mcomp_ok) error stop mcomp_message()
    end subroutine
end program
