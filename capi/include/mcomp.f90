! mcomp for Fortran. Put `include "mcomp.f90"` before your program, or compile this file along with
! it, and then `use mcomp`.
!
! mcomp.h documents each function in full, including its errors and thread safety. Functions return
! 0 on success, or an error code whose message you get from mcomp_message(). The differences from C
! are:
! - Names and keys are Fortran strings, and trailing blanks are ignored.
! - Arrays are column-major (order "F") by default.
! - Clients, handles and mappings are values of type(c_ptr). Free clients and handles with
!   mcomp_close, and mappings with mcomp_unmap.
!
! The bounds of a patch are element indices that start at 1. Everything else is as in C: addresses
! are byte offsets, and they start at 0, as do the numbers of servers and shards. Lengths of reads
! and writes are in bytes, and timeouts are in milliseconds.
module mcomp
    use, intrinsic :: iso_c_binding
    implicit none
    private :: text, string_at, order_or_f, flag_or_true, listed, check_ranks, store_bounds
    private :: check_patch, address_of
    private :: get_patch, get_int8, get_int16, get_int32, get_int64, get_float32, get_float64, &
        get_complex64, get_complex128
    private :: put_patch, put_int8, put_int16, put_int32, put_int64, put_float32, put_float64, &
        put_complex64, put_complex128
    private :: accumulate_patch, accumulate_int8, accumulate_int16, accumulate_int32, &
        accumulate_int64, accumulate_float32, accumulate_float64, accumulate_complex64, &
        accumulate_complex128
    private :: append, append_int8, append_int16, append_int32, append_int64, append_float32, &
        append_float64, append_complex64, append_complex128
    private :: add_rows, add_rows_int8, add_rows_int16, add_rows_int32, add_rows_int64, &
        add_rows_float32, add_rows_float64, add_rows_complex64, add_rows_complex128
    private :: get_bool, put_bool, append_bool
    private :: mcomp_replace, mcomp_split

    ! A timeout that never expires.
    integer(c_int64_t), parameter :: mcomp_forever = -1
    integer(c_int), parameter :: mcomp_max_dims = 64

    ! The codes that functions return.
    integer(c_int), parameter :: mcomp_ok = 0, mcomp_no = 1, mcomp_unknown = 2, mcomp_usage = 64, &
        mcomp_bad_data = 65, mcomp_unavailable = 69, mcomp_bug = 70, mcomp_full = 73, &
        mcomp_local_io = 74, mcomp_try_again = 75, mcomp_protocol = 76, mcomp_not_permitted = 77, &
        mcomp_configuration = 78, mcomp_key_reused = 79, mcomp_timed_out = 124, &
        mcomp_cancelled = 130

    ! The operations and element types of accumulations.
    integer(c_int), parameter :: mcomp_add = 1, mcomp_min = 2, mcomp_max = 3
    integer(c_int), parameter :: mcomp_int8 = 1, mcomp_int16 = 2, mcomp_int32 = 3, &
        mcomp_int64 = 4, mcomp_uint8 = 5, mcomp_uint16 = 6, mcomp_uint32 = 7, mcomp_uint64 = 8, &
        mcomp_float32 = 9, mcomp_float64 = 10, mcomp_float16 = 11, mcomp_bfloat16 = 12

    ! The flags of mcomp_create_array.
    integer(c_int), parameter :: mcomp_replace = 1, mcomp_split = 2

    ! Read, overwrite or update the patch array(lo(1):hi(1), lo(2):hi(2), ...):
    !
    !     code = mcomp_get_patch(array, lo, hi, values)
    !     code = mcomp_put_patch(array, lo, hi, values)
    !     code = mcomp_accumulate_patch(array, lo, hi, values)        ! adds
    !     code = mcomp_accumulate_patch(array, lo, hi, values, op=mcomp_max)
    !     code = mcomp_accumulate_patch(array, lo, hi, values, once=key)
    !
    ! All calls with `once` also take check_values=.false., which mcomp.h explains.
    !
    ! `values` must have the array's type. If it also has the array's rank, it can be larger than
    ! the patch: its extents are the leading dimensions, and only its first elements in each
    ! dimension are used. A vector or a scalar holds the elements back to back, in column-major
    ! order. Any other rank needs the shape of the patch, apart from extents of 1.
    !
    ! The array can have either order. Its element (i, j) is always [i - 1, j - 1] in Python.
    interface mcomp_get_patch
        module procedure get_int8, get_int16, get_int32, get_int64, get_float32, get_float64, &
            get_complex64, get_complex128, get_bool
    end interface
    interface mcomp_put_patch
        module procedure put_int8, put_int16, put_int32, put_int64, put_float32, put_float64, &
            put_complex64, put_complex128, put_bool
    end interface
    interface mcomp_accumulate_patch
        module procedure accumulate_int8, accumulate_int16, accumulate_int32, accumulate_int64, &
            accumulate_float32, accumulate_float64, accumulate_complex64, accumulate_complex128
    end interface

    ! Atomically add rows to the end of an array that was created with `maxshape`:
    !
    !     code = mcomp_append(array, values)
    !     code = mcomp_append(array, values, first)      ! also returns the first new index
    !     code = mcomp_append(array, values, once=key)
    !
    ! An array grows in its first dimension. If it has the shape (n, nx, ny), `values` is either one
    ! row of shape (nx, ny), or m rows of shape (m, nx, ny).
    interface mcomp_append
        module procedure append_int8, append_int16, append_int32, append_int64, append_float32, &
            append_float64, append_complex64, append_complex128, append_bool
    end interface

    ! Add values(i, ...) to array(rows(i), ...) for each i, unless the key's call has done so:
    !
    !     code = mcomp_accumulate_rows_once(array, rows, values, once=key)
    interface mcomp_accumulate_rows_once
        module procedure add_rows_int8, add_rows_int16, add_rows_int32, add_rows_int64, &
            add_rows_float32, add_rows_float64, add_rows_complex64, add_rows_complex128
    end interface

    interface
        ! Call these functions directly. They take the same arguments as in mcomp.h.
        subroutine mcomp_close(handle) bind(c)
            import
            type(c_ptr), value :: handle
        end subroutine
        integer(c_int64_t) function mcomp_size(handle) bind(c)
            import
            type(c_ptr), value :: handle
        end function
        integer(c_size_t) function mcomp_shard_count(handle) bind(c)
            import
            type(c_ptr), value :: handle
        end function
        integer(c_int) function mcomp_shard(handle, index, server, offset, bytes) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_size_t), value :: index
            integer(c_int32_t), intent(out), optional :: server
            integer(c_int64_t), intent(out), optional :: offset, bytes
        end function
        integer(c_int) function mcomp_local_server(cluster, server) bind(c)
            import
            type(c_ptr), value :: cluster
            integer(c_int32_t), intent(out) :: server
        end function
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
        integer(c_int) function mcomp_fill(handle, addr, bytes, byte) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr, bytes
            integer(c_int8_t), value :: byte
        end function
        integer(c_int) function mcomp_gather(handle, offsets, count, bytes, into) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), intent(in) :: offsets(*)
            integer(c_size_t), value :: count, bytes
            type(*) :: into(*)
        end function
        integer(c_int) function mcomp_scatter(handle, offsets, count, bytes, values) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), intent(in) :: offsets(*)
            integer(c_size_t), value :: count, bytes
            type(*), intent(in) :: values(*)
        end function
        integer(c_int) function mcomp_accumulate(handle, op, element, offsets, count, bytes, &
                values) bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int), value :: op, element
            integer(c_int64_t), intent(in) :: offsets(*)
            integer(c_size_t), value :: count, bytes
            type(*), intent(in) :: values(*)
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
        integer(c_int) function mcomp_compare_exchange(handle, addr, expected, desired, previous) &
                bind(c)
            import
            type(c_ptr), value :: handle
            integer(c_int64_t), value :: addr, expected, desired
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
        integer(c_int) function mcomp_forget(array) bind(c)
            import
            type(c_ptr), value :: array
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
        integer(c_int) function c_create_array(cluster, name, dtype, order, ndim, lengths, &
                maxshape, dims, servers, count, flags, handle) &
                bind(c, name="mcomp_create_array")
            import
            type(c_ptr), value :: cluster
            character(kind=c_char), intent(in) :: name(*), dtype(*)
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim, count
            integer(c_int64_t), intent(in) :: lengths(*)
            integer(c_int64_t), intent(in), optional :: maxshape(*)
            type(c_ptr), intent(in), optional :: dims(*)
            integer(c_int32_t), intent(in) :: servers(*)
            integer(c_int), value :: flags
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
        integer(c_int) function c_describe_array(handle, dtype, ndim, lengths, strides) &
                bind(c, name="mcomp_describe_array")
            import
            type(c_ptr), value :: handle
            type(c_ptr), intent(out) :: dtype
            integer(c_size_t), intent(out) :: ndim
            integer(c_int64_t), intent(out), optional :: lengths(*), strides(*)
        end function
        integer(c_int) function c_dim_name(array, axis, name) bind(c, name="mcomp_dim_name")
            import
            type(c_ptr), value :: array
            integer(c_size_t), value :: axis
            type(c_ptr), intent(out) :: name
        end function
        integer(c_int) function c_get_patch(array, dtype, order, ndim, start, count, into, ld) &
                bind(c, name="mcomp_get_patch")
            import
            type(c_ptr), value :: array, into
            character(kind=c_char), intent(in) :: dtype(*)
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(in) :: start(*), count(*), ld(*)
        end function
        integer(c_int) function c_put_patch(array, dtype, order, ndim, start, count, values, ld) &
                bind(c, name="mcomp_put_patch")
            import
            type(c_ptr), value :: array, values
            character(kind=c_char), intent(in) :: dtype(*)
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(in) :: start(*), count(*), ld(*)
        end function
        integer(c_int) function c_accumulate_patch(array, op, dtype, order, ndim, start, count, &
                values, ld) bind(c, name="mcomp_accumulate_patch")
            import
            type(c_ptr), value :: array, values
            integer(c_int), value :: op
            character(kind=c_char), intent(in) :: dtype(*)
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(in) :: start(*), count(*), ld(*)
        end function
        integer(c_int) function c_append(array, dtype, order, ndim, count, values, ld, first) &
                bind(c, name="mcomp_append")
            import
            type(c_ptr), value :: array, values, ld
            character(kind=c_char), intent(in) :: dtype(*)
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(in) :: count(*)
            integer(c_int64_t), intent(out) :: first
        end function
        integer(c_int) function c_accumulate_patch_once(array, key, check_values, dtype, order, &
                ndim, start, count, values, ld) bind(c, name="mcomp_accumulate_patch_once")
            import
            type(c_ptr), value :: array, values
            character(kind=c_char), intent(in) :: key(*), dtype(*)
            integer(c_int), value :: check_values
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(in) :: start(*), count(*), ld(*)
        end function
        integer(c_int) function c_accumulate_rows_once(array, key, check_values, dtype, order, &
                ndim, rows, count, values, ld) bind(c, name="mcomp_accumulate_rows_once")
            import
            type(c_ptr), value :: array, values, ld
            character(kind=c_char), intent(in) :: key(*), dtype(*)
            integer(c_int), value :: check_values
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(in) :: rows(*), count(*)
        end function
        integer(c_int) function c_append_once(array, key, check_values, dtype, order, ndim, &
                count, values, ld, first) bind(c, name="mcomp_append_once")
            import
            type(c_ptr), value :: array, values, ld
            character(kind=c_char), intent(in) :: key(*), dtype(*)
            integer(c_int), value :: check_values
            integer(c_signed_char), value :: order
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(in) :: count(*)
            integer(c_int64_t), intent(out) :: first
        end function
        integer(c_int) function c_pending(array, keys, count, is_pending) &
                bind(c, name="mcomp_pending")
            import
            type(c_ptr), value :: array
            type(c_ptr), intent(in) :: keys(*)
            integer(c_size_t), value :: count
            integer(c_int), intent(out) :: is_pending(*)
        end function
        integer(c_int) function c_snapshot(cluster, path) bind(c, name="mcomp_snapshot")
            import
            type(c_ptr), value :: cluster
            type(c_ptr), intent(out) :: path
        end function
        integer(c_int) function c_temporary_snapshot(cluster, path) &
                bind(c, name="mcomp_temporary_snapshot")
            import
            type(c_ptr), value :: cluster
            type(c_ptr), intent(out) :: path
        end function
        integer(c_int) function c_local_patch(array, ndim, start, count) &
                bind(c, name="mcomp_local_patch")
            import
            type(c_ptr), value :: array
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(out) :: start(*), count(*)
        end function
        integer(c_int) function c_server_patch(array, server, ndim, start, count) &
                bind(c, name="mcomp_server_patch")
            import
            type(c_ptr), value :: array
            integer(c_int32_t), value :: server
            integer(c_size_t), value :: ndim
            integer(c_int64_t), intent(out) :: start(*), count(*)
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
        integer(c_int) function c_usage_error(message) bind(c, name="mcomp_usage_error")
            import
            character(kind=c_char), intent(in) :: message(*)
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
    ! With `servers`, the array is divided among those servers, and with split=.true. among all of
    ! them. In order "F", each server then holds a range of the last index.
    !
    ! With `maxshape`, which requires order="C", mcomp_append can grow the first dimension.
    ! `dims` names the dimensions. With replace=.true., the array atomically replaces any allocation
    ! that has the name.
    integer(c_int) function mcomp_create_array(cluster, name, dtype, lengths, handle, order, &
            servers, split, maxshape, dims, replace) result(code)
        type(c_ptr), intent(in) :: cluster
        character(*), intent(in) :: name, dtype
        integer(c_int64_t), intent(in) :: lengths(:)
        type(c_ptr), intent(out) :: handle
        character, intent(in), optional :: order
        integer(c_int32_t), intent(in), optional :: servers(:)
        logical, intent(in), optional :: split, replace
        integer(c_int64_t), intent(in), optional :: maxshape(:)
        character(*), intent(in), optional :: dims(:)
        integer(c_int) :: flags
        integer(c_int32_t), allocatable :: listed_servers(:)
        ! An unallocated array counts as an absent argument, and reaches C as NULL.
        type(c_ptr), allocatable :: addresses(:)
        character(kind=c_char), allocatable, target :: names(:, :)
        integer :: axis

        handle = c_null_ptr
        if (present(maxshape)) then
            code = check_ranks("lengths and maxshape", size(lengths), size(maxshape))
            if (code /= mcomp_ok) return
        end if
        if (present(dims)) then
            code = check_ranks("lengths and dims", size(lengths), size(dims))
            if (code /= mcomp_ok) return
            allocate (names(len(dims) + 1, size(dims)), addresses(size(dims)))
            do axis = 1, size(dims)
                names(:len_trim(dims(axis)) + 1, axis) = transfer(text(dims(axis)), [c_null_char])
                addresses(axis) = c_loc(names(1, axis))
            end do
        end if
        flags = 0
        if (present(replace)) flags = merge(mcomp_replace, 0_c_int, replace)
        if (present(split)) flags = flags + merge(mcomp_split, 0_c_int, split)
        allocate (listed_servers(0))
        if (present(servers)) then
            listed_servers = servers
            flags = ior(flags, mcomp_split)
        end if
        code = c_create_array(cluster, text(name), text(dtype), order_or_f(order), &
            size(lengths, kind=c_size_t), lengths, maxshape, addresses, listed_servers, &
            size(listed_servers, kind=c_size_t), flags, handle)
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

    ! Describes the array of a handle from mcomp_open. `strides` are in bytes.
    integer(c_int) function mcomp_describe_array(handle, dtype, lengths, strides) result(code)
        type(c_ptr), intent(in) :: handle
        character(:), allocatable, intent(out), optional :: dtype
        integer(c_int64_t), allocatable, intent(out), optional :: lengths(:), strides(:)
        type(c_ptr) :: name
        integer(c_size_t) :: ndim
        integer(c_int64_t) :: all_lengths(mcomp_max_dims), all_strides(mcomp_max_dims)
        code = c_describe_array(handle, name, ndim, all_lengths, all_strides)
        if (code /= mcomp_ok) return
        if (present(dtype)) dtype = string_at(name)
        if (present(lengths)) lengths = all_lengths(:ndim)
        if (present(strides)) strides = all_strides(:ndim)
    end function

    ! Finds the name of the dimension `dim`, which counts from 1. It is empty if the array has no
    ! dimension names.
    integer(c_int) function mcomp_dim_name(array, dim, name) result(code)
        type(c_ptr), intent(in) :: array
        integer, intent(in) :: dim
        character(:), allocatable, intent(out) :: name
        type(c_ptr) :: address
        name = ""
        code = c_dim_name(array, int(dim - 1, c_size_t), address)
        if (code /= mcomp_ok) return
        if (c_associated(address)) name = string_at(address)
    end function

    ! Saves all of the cluster's memory to a file, whose path is on the machine that wrote it.
    ! A scratch cluster without a snapshot folder needs temporary=.true., and deletes the file.
    integer(c_int) function mcomp_snapshot(cluster, path, temporary) result(code)
        type(c_ptr), intent(in) :: cluster
        character(:), allocatable, intent(out), optional :: path
        logical, intent(in), optional :: temporary
        type(c_ptr) :: address
        logical :: is_temporary
        is_temporary = .false.
        if (present(temporary)) is_temporary = temporary
        if (is_temporary) then
            code = c_temporary_snapshot(cluster, address)
        else
            code = c_snapshot(cluster, address)
        end if
        if (code == mcomp_ok .and. present(path)) path = string_at(address)
    end function

    ! Finds the bounds of the patch that the servers on this machine hold. If they hold nothing,
    ! then hi < lo in the dimension along which the array is split.
    integer(c_int) function mcomp_local_patch(array, lo, hi) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(out) :: lo(:), hi(:)
        integer(c_int64_t) :: start(size(lo)), count(size(lo))
        code = c_local_patch(array, size(lo, kind=c_size_t), start, count)
        if (code == mcomp_ok) code = store_bounds(start, count, lo, hi)
    end function

    ! Like mcomp_local_patch, but for the server with the given ID.
    integer(c_int) function mcomp_server_patch(array, server, lo, hi) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int32_t), intent(in) :: server
        integer(c_int64_t), intent(out) :: lo(:), hi(:)
        integer(c_int64_t) :: start(size(lo)), count(size(lo))
        code = c_server_patch(array, server, size(lo, kind=c_size_t), start, count)
        if (code == mcomp_ok) code = store_bounds(start, count, lo, hi)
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

    ! Finds out, for each key, whether its call has yet to finish.
    integer(c_int) function mcomp_pending(array, keys, is_pending) result(code)
        type(c_ptr), intent(in) :: array
        character(*), intent(in) :: keys(:)
        logical, allocatable, intent(out) :: is_pending(:)
        character(len(keys) + 1, c_char), allocatable, target :: texts(:)
        type(c_ptr), allocatable :: pointers(:)
        integer(c_int), allocatable :: answers(:)
        integer :: i
        allocate (texts(size(keys)), pointers(size(keys)), answers(size(keys)))
        do i = 1, size(keys)
            texts(i) = text(keys(i))
            pointers(i) = c_loc(texts(i))
        end do
        code = c_pending(array, pointers, size(keys, kind=c_size_t), answers)
        if (code == mcomp_ok) is_pending = answers /= 0
    end function

    ! Returns the message of the calling thread's last error.
    function mcomp_message() result(message)
        character(:), allocatable :: message
        message = string_at(c_error())
    end function

    ! Copies a NUL-terminated C string to a Fortran string.
    function string_at(address) result(string)
        type(c_ptr), intent(in) :: address
        character(:), allocatable :: string
        character(kind=c_char), pointer :: letters(:)
        call c_f_pointer(address, letters, [c_strlen(address)])
        allocate (character(size(letters)) :: string)
        string = transfer(letters, string)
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

    ! Converts a logical to C, with true as the default.
    integer(c_int) function flag_or_true(flag)
        logical, intent(in), optional :: flag
        flag_or_true = 1
        if (present(flag)) flag_or_true = merge(1_c_int, 0_c_int, flag)
    end function

    ! Formats numbers for an error message, as in "[3, 4]".
    function listed(numbers)
        integer(c_int64_t), intent(in) :: numbers(:)
        character(22 * size(numbers) + 2) :: listed
        write (listed, '("[", *(i0, :, ", "))') numbers
        listed = trim(listed) // "]"
    end function

    ! Checks that two arguments, which the message calls `names`, have the same size.
    integer(c_int) function check_ranks(names, first_size, second_size) result(code)
        character(*), intent(in) :: names
        integer, intent(in) :: first_size, second_size
        code = mcomp_ok
        if (first_size /= second_size) code = c_usage_error(text(names // " have the sizes " // &
            trim(listed([integer(c_int64_t) :: first_size, second_size])) // &
            ": give each one element for each dimension of the array"))
    end function

    ! Converts a patch from the form that C uses to Fortran's bounds.
    integer(c_int) function store_bounds(start, count, lo, hi) result(code)
        integer(c_int64_t), intent(in) :: start(:), count(:)
        integer(c_int64_t), intent(out) :: lo(:), hi(:)
        code = check_ranks("lo and hi", size(lo), size(hi))
        if (code /= mcomp_ok) return
        lo = start + 1
        hi = start + count
    end function

    ! Computes the counts and the leading dimensions of a patch, and checks that `values` can hold
    ! it. The library checks the rest, but it doesn't know the size of the buffer.
    integer(c_int) function check_patch(lo, hi, values, count, ld) result(code)
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        type(*), intent(in) :: values(..)
        integer(c_int64_t), intent(out) :: count(size(lo)), ld(size(lo))
        integer(c_int64_t) :: extents(rank(values))
        logical :: fits

        code = check_ranks("lo and hi", size(lo), size(hi))
        if (code /= mcomp_ok) return
        if (any(lo < 1)) then
            code = c_usage_error(text("lo is " // trim(listed(lo)) // ": indices start at 1"))
            return
        end if
        count = max(hi, lo - 1) - (lo - 1)
        ld = count
        if (any(count == 0)) return

        ! The last extent of an assumed-size array, such as values(n, *), is unknown and shows as
        ! -1. We have to trust the caller there.
        extents = shape(values, c_int64_t)
        if (rank(values) == size(count)) then
            ld = extents
            fits = all(extents >= count .or. extents == -1)
        else if (rank(values) <= 1) then
            fits = product(extents) >= product(count) .or. any(extents == -1)
        else
            associate (have => pack(extents, extents /= 1), need => pack(count, count /= 1))
                fits = size(have) == size(need)
                if (fits) fits = all(have == need)
            end associate
        end if
        if (.not. fits) code = c_usage_error(text("values of shape " // trim(listed(extents)) // &
            " don't fit the patch from " // trim(listed(lo)) // " to " // trim(listed(hi)) // &
            ": pass an array of shape " // trim(listed(count))))
    end function

    ! Like c_loc, which is not defined for an empty array.
    type(c_ptr) function address_of(values)
        type(*), intent(in), contiguous, target :: values(..)
        address_of = c_null_ptr
        if (all(shape(values, c_int64_t) /= 0)) address_of = c_loc(values)
    end function

    integer(c_int) function get_patch(array, dtype, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        character(*), intent(in) :: dtype
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        type(*), intent(inout), contiguous, target :: values(..)
        integer(c_int64_t) :: count(size(lo)), ld(size(lo))
        code = check_patch(lo, hi, values, count, ld)
        if (code /= mcomp_ok) return
        code = c_get_patch(array, text(dtype), order_or_f(), size(lo, kind=c_size_t), lo - 1, &
            count, address_of(values), ld)
    end function

    integer(c_int) function put_patch(array, dtype, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        character(*), intent(in) :: dtype
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        type(*), intent(in), contiguous, target :: values(..)
        integer(c_int64_t) :: count(size(lo)), ld(size(lo))
        code = check_patch(lo, hi, values, count, ld)
        if (code /= mcomp_ok) return
        code = c_put_patch(array, text(dtype), order_or_f(), size(lo, kind=c_size_t), lo - 1, &
            count, address_of(values), ld)
    end function

    integer(c_int) function accumulate_patch(array, dtype, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        character(*), intent(in) :: dtype
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        type(*), intent(in), contiguous, target :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        integer(c_int64_t) :: count(size(lo)), ld(size(lo))
        integer(c_int) :: op_or_add
        op_or_add = mcomp_add
        if (present(op)) op_or_add = op
        code = check_patch(lo, hi, values, count, ld)
        if (code /= mcomp_ok) return
        if (.not. present(once)) then
            code = c_accumulate_patch(array, op_or_add, text(dtype), order_or_f(), &
                size(lo, kind=c_size_t), lo - 1, count, address_of(values), ld)
        else if (op_or_add == mcomp_add) then
            code = c_accumulate_patch_once(array, text(once), flag_or_true(check_values), &
                text(dtype), order_or_f(), size(lo, kind=c_size_t), lo - 1, count, &
                address_of(values), ld)
        else
            code = c_usage_error(text("only an addition takes a key: leave out once"))
        end if
    end function

    integer(c_int) function add_rows(array, dtype, rows, values, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        character(*), intent(in) :: dtype, once
        logical, intent(in), optional :: check_values
        integer(c_int64_t), intent(in) :: rows(:)
        type(*), intent(in), contiguous, target :: values(..)
        integer(c_int64_t) :: count(rank(values))
        logical :: fits
        count = shape(values, c_int64_t)
        fits = rank(values) > 0 .and. all(count >= 0)
        if (fits) fits = count(1) == size(rows, kind=c_int64_t)
        if (.not. fits) then
            code = c_usage_error(text("values does not fit rows: pass one row for each index"))
            return
        end if
        code = c_accumulate_rows_once(array, text(once), flag_or_true(check_values), text(dtype), &
            order_or_f(), size(count, kind=c_size_t), rows - 1, count, address_of(values), &
            c_null_ptr)
    end function

    integer(c_int) function append(array, dtype, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        character(*), intent(in) :: dtype
        type(*), intent(in), contiguous, target :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        type(c_ptr) :: own_dtype
        integer(c_size_t) :: ndim
        integer(c_int64_t) :: count(0:rank(values)), start
        integer :: from
        code = c_describe_array(array, own_dtype, ndim)
        if (code /= mcomp_ok) return
        ! A single row gets a first dimension of length 1.
        count(0) = 1
        count(1:) = shape(values, c_int64_t)
        if (any(count < 0)) then
            code = c_usage_error(text("values has no last extent: pass a section of it"))
            return
        end if
        from = merge(0, 1, rank(values) == ndim - 1)
        ndim = size(count(from:), kind=c_size_t)
        if (present(once)) then
            code = c_append_once(array, text(once), flag_or_true(check_values), text(dtype), &
                order_or_f(), ndim, count(from:), address_of(values), c_null_ptr, start)
        else
            code = c_append(array, text(dtype), order_or_f(), ndim, count(from:), &
                address_of(values), c_null_ptr, start)
        end if
        if (code == mcomp_ok .and. present(first)) first = start + 1
    end function

    ! The rest of this file lets the compiler choose the dtype from the type of `values`. Fortran
    ! has no templates, so this takes one function for each operation and type.

    integer(c_int) function get_int8(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int8_t), intent(inout), contiguous :: values(..)
        code = get_patch(array, "int8", lo, hi, values)
    end function

    integer(c_int) function get_int16(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int16_t), intent(inout), contiguous :: values(..)
        code = get_patch(array, "int16", lo, hi, values)
    end function

    integer(c_int) function get_int32(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int32_t), intent(inout), contiguous :: values(..)
        code = get_patch(array, "int32", lo, hi, values)
    end function

    integer(c_int) function get_int64(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int64_t), intent(inout), contiguous :: values(..)
        code = get_patch(array, "int64", lo, hi, values)
    end function

    integer(c_int) function get_float32(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        real(c_float), intent(inout), contiguous :: values(..)
        code = get_patch(array, "float32", lo, hi, values)
    end function

    integer(c_int) function get_float64(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        real(c_double), intent(inout), contiguous :: values(..)
        code = get_patch(array, "float64", lo, hi, values)
    end function

    integer(c_int) function get_complex64(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        complex(c_float_complex), intent(inout), contiguous :: values(..)
        code = get_patch(array, "complex64", lo, hi, values)
    end function

    integer(c_int) function get_complex128(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        complex(c_double_complex), intent(inout), contiguous :: values(..)
        code = get_patch(array, "complex128", lo, hi, values)
    end function

    integer(c_int) function get_bool(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        logical(c_bool), intent(inout), contiguous :: values(..)
        code = get_patch(array, "bool", lo, hi, values)
    end function

    integer(c_int) function put_int8(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int8_t), intent(in), contiguous :: values(..)
        code = put_patch(array, "int8", lo, hi, values)
    end function

    integer(c_int) function put_int16(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int16_t), intent(in), contiguous :: values(..)
        code = put_patch(array, "int16", lo, hi, values)
    end function

    integer(c_int) function put_int32(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int32_t), intent(in), contiguous :: values(..)
        code = put_patch(array, "int32", lo, hi, values)
    end function

    integer(c_int) function put_int64(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int64_t), intent(in), contiguous :: values(..)
        code = put_patch(array, "int64", lo, hi, values)
    end function

    integer(c_int) function put_float32(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        real(c_float), intent(in), contiguous :: values(..)
        code = put_patch(array, "float32", lo, hi, values)
    end function

    integer(c_int) function put_float64(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        real(c_double), intent(in), contiguous :: values(..)
        code = put_patch(array, "float64", lo, hi, values)
    end function

    integer(c_int) function put_complex64(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        complex(c_float_complex), intent(in), contiguous :: values(..)
        code = put_patch(array, "complex64", lo, hi, values)
    end function

    integer(c_int) function put_complex128(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        complex(c_double_complex), intent(in), contiguous :: values(..)
        code = put_patch(array, "complex128", lo, hi, values)
    end function

    integer(c_int) function put_bool(array, lo, hi, values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        logical(c_bool), intent(in), contiguous :: values(..)
        code = put_patch(array, "bool", lo, hi, values)
    end function

    integer(c_int) function accumulate_int8(array, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int8_t), intent(in), contiguous :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = accumulate_patch(array, "int8", lo, hi, values, op, once, check_values)
    end function

    integer(c_int) function accumulate_int16(array, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int16_t), intent(in), contiguous :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = accumulate_patch(array, "int16", lo, hi, values, op, once, check_values)
    end function

    integer(c_int) function accumulate_int32(array, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int32_t), intent(in), contiguous :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = accumulate_patch(array, "int32", lo, hi, values, op, once, check_values)
    end function

    integer(c_int) function accumulate_int64(array, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        integer(c_int64_t), intent(in), contiguous :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = accumulate_patch(array, "int64", lo, hi, values, op, once, check_values)
    end function

    integer(c_int) function accumulate_float32(array, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        real(c_float), intent(in), contiguous :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = accumulate_patch(array, "float32", lo, hi, values, op, once, check_values)
    end function

    integer(c_int) function accumulate_float64(array, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        real(c_double), intent(in), contiguous :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = accumulate_patch(array, "float64", lo, hi, values, op, once, check_values)
    end function

    integer(c_int) function accumulate_complex64(array, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        complex(c_float_complex), intent(in), contiguous :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = accumulate_patch(array, "complex64", lo, hi, values, op, once, check_values)
    end function

    integer(c_int) function accumulate_complex128(array, lo, hi, values, op, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: lo(:), hi(:)
        complex(c_double_complex), intent(in), contiguous :: values(..)
        integer(c_int), intent(in), optional :: op
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = accumulate_patch(array, "complex128", lo, hi, values, op, once, check_values)
    end function

    integer(c_int) function append_int8(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int8_t), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "int8", values, first, once, check_values)
    end function

    integer(c_int) function append_int16(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int16_t), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "int16", values, first, once, check_values)
    end function

    integer(c_int) function append_int32(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int32_t), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "int32", values, first, once, check_values)
    end function

    integer(c_int) function append_int64(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "int64", values, first, once, check_values)
    end function

    integer(c_int) function append_float32(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        real(c_float), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "float32", values, first, once, check_values)
    end function

    integer(c_int) function append_float64(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        real(c_double), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "float64", values, first, once, check_values)
    end function

    integer(c_int) function append_complex64(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        complex(c_float_complex), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "complex64", values, first, once, check_values)
    end function

    integer(c_int) function append_complex128(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        complex(c_double_complex), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "complex128", values, first, once, check_values)
    end function

    integer(c_int) function append_bool(array, values, first, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        logical(c_bool), intent(in), contiguous :: values(..)
        integer(c_int64_t), intent(out), optional :: first
        character(*), intent(in), optional :: once
        logical, intent(in), optional :: check_values
        code = append(array, "bool", values, first, once, check_values)
    end function

    integer(c_int) function add_rows_int8(array, rows, values, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: rows(:)
        integer(c_int8_t), intent(in), contiguous :: values(..)
        character(*), intent(in) :: once
        logical, intent(in), optional :: check_values
        code = add_rows(array, "int8", rows, values, once, check_values)
    end function

    integer(c_int) function add_rows_int16(array, rows, values, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: rows(:)
        integer(c_int16_t), intent(in), contiguous :: values(..)
        character(*), intent(in) :: once
        logical, intent(in), optional :: check_values
        code = add_rows(array, "int16", rows, values, once, check_values)
    end function

    integer(c_int) function add_rows_int32(array, rows, values, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: rows(:)
        integer(c_int32_t), intent(in), contiguous :: values(..)
        character(*), intent(in) :: once
        logical, intent(in), optional :: check_values
        code = add_rows(array, "int32", rows, values, once, check_values)
    end function

    integer(c_int) function add_rows_int64(array, rows, values, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: rows(:)
        integer(c_int64_t), intent(in), contiguous :: values(..)
        character(*), intent(in) :: once
        logical, intent(in), optional :: check_values
        code = add_rows(array, "int64", rows, values, once, check_values)
    end function

    integer(c_int) function add_rows_float32(array, rows, values, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: rows(:)
        real(c_float), intent(in), contiguous :: values(..)
        character(*), intent(in) :: once
        logical, intent(in), optional :: check_values
        code = add_rows(array, "float32", rows, values, once, check_values)
    end function

    integer(c_int) function add_rows_float64(array, rows, values, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: rows(:)
        real(c_double), intent(in), contiguous :: values(..)
        character(*), intent(in) :: once
        logical, intent(in), optional :: check_values
        code = add_rows(array, "float64", rows, values, once, check_values)
    end function

    integer(c_int) function add_rows_complex64(array, rows, values, once, check_values) result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: rows(:)
        complex(c_float_complex), intent(in), contiguous :: values(..)
        character(*), intent(in) :: once
        logical, intent(in), optional :: check_values
        code = add_rows(array, "complex64", rows, values, once, check_values)
    end function

    integer(c_int) function add_rows_complex128(array, rows, values, once, check_values) &
            result(code)
        type(c_ptr), intent(in) :: array
        integer(c_int64_t), intent(in) :: rows(:)
        complex(c_double_complex), intent(in), contiguous :: values(..)
        character(*), intent(in) :: once
        logical, intent(in), optional :: check_values
        code = add_rows(array, "complex128", rows, values, once, check_values)
    end function
end module
