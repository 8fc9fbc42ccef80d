! Doubles an array in place. Python has made it: mcomp.put("field", numpy.arange(10.0))
program scale_field
    use, intrinsic :: iso_c_binding
    implicit none

    interface
        integer(c_int) function mcomp_connect(config, cluster) bind(c)
            import
            type(c_ptr), value :: config
            type(c_ptr), intent(out) :: cluster
        end function
        integer(c_int) function mcomp_map(cluster, place, mapping, memory, bytes) bind(c)
            import
            type(c_ptr), value :: cluster
            character(kind=c_char), intent(in) :: place(*)
            type(c_ptr), intent(out) :: mapping, memory
            integer(c_size_t), intent(out) :: bytes
        end function
        integer(c_int) function mcomp_sync(mapping) bind(c)
            import
            type(c_ptr), value :: mapping
        end function
    end interface

    type(c_ptr) :: cluster, mapping, memory
    integer(c_size_t) :: bytes
    real(c_double), pointer :: field(:)

    if (mcomp_connect(c_null_ptr, cluster) /= 0) error stop "cannot read mcomp.cfg"
    if (mcomp_map(cluster, "field" // c_null_char, mapping, memory, bytes) /= 0) error stop "cannot map field"
    call c_f_pointer(memory, field, [bytes / 8])
    field = 2 * field
    if (mcomp_sync(mapping) /= 0) error stop "the mapping has ended"
end program
