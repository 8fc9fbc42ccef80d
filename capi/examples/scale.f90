! Doubles a shared matrix in place, and stores its column sums in a new array. Create the matrix in
! Python first:
!     mcomp.put("field", numpy.asfortranarray(numpy.arange(6.0).reshape(2, 3)))
include "mcomp.f90"

program scale_field
    use mcomp
    implicit none

    type(c_ptr) :: cluster, field_handle, sums_handle, mapping, memory
    integer(c_int64_t) :: lengths(2)
    real(c_double), pointer :: field(:, :)
    real(c_double), allocatable :: sums(:)

    call check(mcomp_connect(cluster))
    call check(mcomp_open_array(cluster, "field", "float64", lengths, field_handle))
    call check(mcomp_map(field_handle, mapping, memory))
    call c_f_pointer(memory, field, lengths)
    field = 2 * field
    call check(mcomp_sync(mapping))

    allocate (sums, source=sum(field, dim=1))
    call check(mcomp_create_array(cluster, "sums", "float64", lengths(2:2), sums_handle))
    call check(mcomp_put_patch(sums_handle, [1_c_int64_t], lengths(2:2), sums))

contains

    subroutine check(code)
        integer(c_int), intent(in) :: code
        if (code /= 0) error stop mcomp_message()
    end subroutine
end program
