! mcomp for Fortran. Put `include "mcomp.f90"` before your program, or compile this file along with
! it, and then `use mcomp`.
!
! mcomp.h documents each function in full, including its errors and thread safety. Functions return
! 0 on success, or an error code whose message you get from mcomp_message(). The differences from C
! are:
! - Names are Fortran strings, and trailing blanks are ignored.
! - Arrays are column-major (order "F") by default.
! - Clients, handles and mappings are values of type(c_ptr). Free clients and handles with
!   mcomp_close, and mappings with mcomp_unmap.
!
! As in C, addresses are byte offsets that start at 0, not element indices. Lengths of reads and
! writes are in bytes, and timeouts are in milliseconds.
module mcomp
    use, intrinsic :: iso_c_binding
    implicit none
    private :: text, order_or_f

    ! A timeout that never expires.
    integer(c_int64_t), parameter :: mcomp_forever = -1

    interface
        ! Call these functions directly. They take the same arguments as in mcomp.h.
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
        integer(c_int) function mcomp_write_signal(handle, addr, values, bytes, counters, counter) &
                bind(c)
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

        ! These C functions are only for the wrappers below, which convert strings and arrays.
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
        integer(c_int) function c_create_array_on(cluster, name, dtype, order, ndim, lengths, &
                servers, count, handle) &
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
        integer(c_int) function c_map(handle, place, mapping, memory, bytes) &
                bind(c, name="mcomp_map")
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

    ! Creates a client from the configuration file `config`, or from the default configuration if
    ! `config` is absent.
    integer(c_int) function mcomp_connect(cluster, config) result(code)
        type(c_ptr), intent(out) :: cluster
        character(*), intent(in), optional :: config
        if (present(config)) then
            code = c_connect(text(config), cluster)
        else
            code = c_connect(cluster=cluster)
        end if
    end function

    ! Creates a client without a configuration file. `seeds` is "HOST:PORT", or a comma-separated
    ! list of such addresses.
    integer(c_int) function mcomp_connect_seeds(cluster, seeds) result(code)
        type(c_ptr), intent(out) :: cluster
        character(*), intent(in) :: seeds
        code = c_connect_seeds(text(seeds), cluster)
    end function

    ! Opens a handle for the allocation `name`. Addresses in calls on the handle are byte offsets
    ! into that allocation.
    integer(c_int) function mcomp_open(cluster, name, handle) result(code)
        type(c_ptr), intent(in) :: cluster
        character(*), intent(in) :: name
        type(c_ptr), intent(out) :: handle
        code = c_open(cluster, text(name), handle)
    end function

    ! Allocates a zeroed array with the dimensions in `lengths`, and opens a handle for it. `dtype`
    ! is a NumPy type name such as "float64".
    !
    ! With `servers`, the array is placed on those servers, as with mcomp_create_array_on. Only
    ! arrays in order "C" can be split over several servers. To split along the last Fortran index,
    ! pass order "C" and reverse `lengths`.
    integer(c_int) function mcomp_create_array(cluster, name, dtype, lengths, handle, order, &
            servers) result(code)
        type(c_ptr), intent(in) :: cluster
        character(*), intent(in) :: name, dtype
        integer(c_int64_t), intent(in) :: lengths(:)
        type(c_ptr), intent(out) :: handle
        character, intent(in), optional :: order
        integer(c_int32_t), intent(in), optional :: servers(:)
        integer(c_size_t) :: ndim
        ndim = size(lengths)
        if (present(servers)) then
            code = c_create_array_on(cluster, text(name), text(dtype), order_or_f(order), ndim, &
                lengths, servers, size(servers, kind=c_size_t), handle)
        else
            code = c_create_array(cluster, text(name), text(dtype), order_or_f(order), ndim, &
                lengths, handle)
        end if
    end function

    ! Opens a handle for an existing array, and stores its dimensions in `lengths`. Fails unless the
    ! array has this dtype and order, and exactly size(lengths) dimensions.
    integer(c_int) function mcomp_open_array(cluster, name, dtype, lengths, handle, order) &
            result(code)
        type(c_ptr), intent(in) :: cluster
        character(*), intent(in) :: name, dtype
        integer(c_int64_t), intent(out) :: lengths(:)
        type(c_ptr), intent(out) :: handle
        character, intent(in), optional :: order
        code = c_open_array(cluster, text(name), text(dtype), order_or_f(order), &
            size(lengths, kind=c_size_t), lengths, handle)
    end function

    ! Maps a handle's whole allocation. Use c_f_pointer to turn `memory` into a Fortran array, which
    ! is valid until you call mcomp_unmap.
    integer(c_int) function mcomp_map(handle, mapping, memory) result(code)
        type(c_ptr), intent(in) :: handle
        type(c_ptr), intent(out) :: mapping, memory
        code = c_map(handle, c_null_ptr, mapping, memory)
    end function

    ! Frees a handle's allocation. You still have to close the handle with mcomp_close.
    integer(c_int) function mcomp_free(handle) result(code)
        type(c_ptr), intent(in) :: handle
        code = c_free(handle, c_null_ptr)
    end function

    ! Returns the message of the calling thread's last error.
    function mcomp_message() result(message)
        character(:), allocatable :: message
        character(kind=c_char), pointer :: letters(:)
        call c_f_pointer(c_error(), letters, [c_strlen(c_error())])
        allocate (character(size(letters)) :: message)
        message = transfer(letters, message)
    end function

    ! Converts a Fortran string to a NUL-terminated C string.
    function text(string)
        character(*), intent(in) :: string
        character(len_trim(string) + 1, c_char) :: text
        text = trim(string) // c_null_char
    end function

    ! Returns the letter of the element order as a C character, with "F" as the default.
    integer(c_signed_char) function order_or_f(order)
        character, intent(in), optional :: order
        order_or_f = iachar("F", c_signed_char)
        if (present(order)) order_or_f = iachar(order, c_signed_char)
    end function
end module
