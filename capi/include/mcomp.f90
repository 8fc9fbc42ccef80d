! mcomp for Fortran. Put `include "mcomp.f90"` before the program, or compile this file with it. Then `use mcomp`.
!
! mcomp.h describes the functions. Each returns 0, or the code of a failure whose text is mcomp_message(). Those with names take
! strings of Fortran, and arrays have order "F" by default. Addresses are offsets in bytes, from 0.
module mcomp
    use, intrinsic :: iso_c_binding
    implicit none
    private :: text, order_or_f

    integer(c_int64_t), parameter :: mcomp_forever = -1

    interface
        subroutine mcomp_close(handle) bind(c)
            import
            type(c_ptr), value :: handle
        end subroutine
        integer(c_int) function mcomp_read(handle, addr, into, bytes) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr
            type(*) :: into(*)
            integer(c_size_t), value :: bytes
        end function
        integer(c_int) function mcomp_write(handle, addr, values, bytes) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr
            type(*), intent(in) :: values(*)
            integer(c_size_t), value :: bytes
        end function
        integer(c_int) function mcomp_write_signal(handle, addr, values, bytes, counters, counter) bind(c)
            import
            type(c_ptr), value :: handle, counters
            integer(c_int64_t), value :: addr, counter
            type(*), intent(in) :: values(*)
            integer(c_size_t), value :: bytes
        end function
        integer(c_int) function mcomp_fetch_add(handle, addr, delta, previous) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr, delta
            integer(c_int64_t), intent(out), optional :: previous
        end function
        integer(c_int) function mcomp_wait(handle, addr, seen, timeout_ms, word) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr, seen, timeout_ms
            integer(c_int64_t), intent(out), optional :: word
        end function
        integer(c_int) function mcomp_wait_at_least(handle, addr, minimum, timeout_ms, word) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr, minimum, timeout_ms
            integer(c_int64_t), intent(out), optional :: word
        end function
        integer(c_int) function mcomp_notify(handle, addr) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr
        end function
        integer(c_int) function mcomp_barrier(handle, addr, parties, timeout_ms) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr, timeout_ms
            integer(c_int32_t), value :: parties
        end function
        integer(c_int) function mcomp_sync(mapping) bind(c)
            import
            type(c_ptr), value :: mapping
        end function
        subroutine mcomp_unmap(mapping) bind(c)
            import
            type(c_ptr), value :: mapping
        end subroutine

        integer(c_int) function c_connect(config, cluster) bind(c, name="mcomp_connect")
            import
            character(kind=c_char), intent(in), optional :: config(*)
            type(c_ptr), intent(out) :: cluster
        end function
        integer(c_int) function c_connect_seeds(seeds, cluster) bind(c, name="mcomp_connect_seeds")
            import
            character(kind=c_char), intent(in) :: seeds(*)
            type(c_ptr), intent(out) :: cluster
        end function
        integer(c_int) function c_open(cluster, name, handle) bind(c, name="mcomp_open")
            import
            type(c_ptr), value :: cluster
            character(kind=c_char), intent(in) :: name(*)
            type(c_ptr), intent(out) :: handle
        end function
        integer(c_int) function c_create_array(cluster, name, dtype, order, ndim, lengths, handle) &
                bind(c, name="mcomp_create_array")
            import
            type(c_ptr), value :: cluster
            character(kind=c_char), intent(in) :: name(*), dtype(*)
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(in) :: lengths(*)
            type(c_ptr), intent(out) :: handle
        end function
        integer(c_int) function c_create_array_on(cluster, name, dtype, order, ndim, lengths, servers, count, handle) &
                bind(c, name="mcomp_create_array_on")
            import
            type(c_ptr), value :: cluster
            character(kind=c_char), intent(in) :: name(*), dtype(*)
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim, count
            integer(c_int64_t), intent(in) :: lengths(*)
            integer(c_int32_t), intent(in) :: servers(*)
            type(c_ptr), intent(out) :: handle
        end function
        integer(c_int) function c_open_array(cluster, name, dtype, order, ndim, lengths, handle) &
                bind(c, name="mcomp_open_array")
            import
            type(c_ptr), value :: cluster
            character(kind=c_char), intent(in) :: name(*), dtype(*)
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(out) :: lengths(*)
            type(c_ptr), intent(out) :: handle
        end function
        integer(c_int) function c_map(handle, place, mapping, memory, bytes) bind(c, name="mcomp_map")
            import
            type(c_ptr), value :: handle, place
            type(c_ptr), intent(out) :: mapping, memory
            integer(c_size_t), intent(out), optional :: bytes
        end function
        integer(c_int) function c_free(handle, name) bind(c, name="mcomp_free")
            import
            type(c_ptr), value :: handle, name
        end function
        type(c_ptr) function c_error() bind(c, name="mcomp_error")
            import
        end function
        integer(c_size_t) function c_strlen(string) bind(c, name="strlen")
            import
            type(c_ptr), value :: string
        end function
    end interface

contains

    integer(c_int) function mcomp_connect(cluster, config) result(code)
        type(c_ptr), intent(out) :: cluster
        character(*), intent(in), optional :: config
        if (present(config)) then
            code = c_connect(text(config), cluster)
        else
            code = c_connect(cluster=cluster)
        end if
    end function

    integer(c_int) function mcomp_connect_seeds(cluster, seeds) result(code)
        type(c_ptr), intent(out) :: cluster
        character(*), intent(in) :: seeds
        code = c_connect_seeds(text(seeds), cluster)
    end function

    integer(c_int) function mcomp_open(cluster, name, handle) result(code)
        type(c_ptr), intent(in) :: cluster
        character(*), intent(in) :: name
        type(c_ptr), intent(out) :: handle
        code = c_open(cluster, text(name), handle)
    end function

    ! With `servers`, this is mcomp_create_array_on. To split the last index of Fortran, give order "C" and reverse `lengths`.
    integer(c_int) function mcomp_create_array(cluster, name, dtype, lengths, handle, order, servers) result(code)
        type(c_ptr), intent(in) :: cluster
        character(*), intent(in) :: name, dtype
        integer(c_int64_t), intent(in) :: lengths(:)
        type(c_ptr), intent(out) :: handle
        character, intent(in), optional :: order
        integer(c_int32_t), intent(in), optional :: servers(:)
        integer(c_size_t) :: ndim
        ndim = size(lengths)
        if (present(servers)) then
            code = c_create_array_on(cluster, text(name), text(dtype), order_or_f(order), ndim, lengths, &
                servers, size(servers, kind=c_size_t), handle)
        else
            code = c_create_array(cluster, text(name), text(dtype), order_or_f(order), ndim, lengths, handle)
        end if
    end function

    ! The size of `lengths` is the number of dimensions that the array must have.
    integer(c_int) function mcomp_open_array(cluster, name, dtype, lengths, handle, order) result(code)
        type(c_ptr), intent(in) :: cluster
        character(*), intent(in) :: name, dtype
        integer(c_int64_t), intent(out) :: lengths(:)
        type(c_ptr), intent(out) :: handle
        character, intent(in), optional :: order
        code = c_open_array(cluster, text(name), text(dtype), order_or_f(order), size(lengths, kind=c_size_t), lengths, handle)
    end function

    ! Maps the allocation of a handle. c_f_pointer makes an array of `memory`.
    integer(c_int) function mcomp_map(handle, mapping, memory) result(code)
        type(c_ptr), intent(in) :: handle
        type(c_ptr), intent(out) :: mapping, memory
        code = c_map(handle, c_null_ptr, mapping, memory)
    end function

    ! Frees the allocation of a handle.
    integer(c_int) function mcomp_free(handle) result(code)
        type(c_ptr), intent(in) :: handle
        code = c_free(handle, c_null_ptr)
    end function

    ! The last failure of this thread.
    function mcomp_message() result(message)
        character(:), allocatable :: message
        character(kind=c_char), pointer :: letters(:)
        call c_f_pointer(c_error(), letters, [c_strlen(c_error())])
        allocate (character(size(letters)) :: message)
        message = transfer(letters, message)
    end function

    function text(string)
        character(*), intent(in) :: string
        character(len_trim(string) + 1, c_char) :: text
        text = trim(string) // c_null_char
    end function

    integer(c_signed_char) function order_or_f(order)
        character, intent(in), optional :: order
        order_or_f = iachar("F", c_signed_char)
        if (present(order)) order_or_f = iachar(order, c_signed_char)
    end function
end module
