# shellcheck shell=bash
# Downloads kernels, emulators and compilers into $downloads, each only once, and installs nothing.
# A script includes this file from the top folder. It needs Debian 12 on x86-64, and micromamba.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
downloads=$target/hosts

# download NAME...: fills the folder $downloads/NAME, unless an earlier run has finished that.
download() {
    local name folder
    for name in "$@"; do
        folder=$downloads/$name
        [ ! -e "$folder/.complete" ] || continue
        echo "downloading $name"
        rm -rf "$folder"
        mkdir -p "$downloads"
        case $name in
        gvisor) unpack_for_this_system "$folder" runsc ;;
        qemu) unpack_for_this_system "$folder" qemu-system-arm ;;
        nfs) unpack_for_this_system "$folder" nfs-kernel-server busybox-static e2fsprogs netbase ;;
        uml)
            unpack_for_this_system "$folder" user-mode-linux
            mv "$folder/usr/lib/uml/modules" "$folder/lib/"
            index_modules "$folder"
            ;;
        aarch64-4k) unpack_aarch64_kernel "$folder" linux-image-arm64 ;;
        aarch64-16k) unpack_aarch64_kernel "$folder" linux-image-arm64-16k ;;
        aarch64-root)
            unpack "$folder" trixie arm64 install -o Dir::State::status=/dev/null \
                bash busybox-static coreutils dash diffutils grep jq libc-bin procps sed
            ;;
        glibc-2.28)
            from_conda_forge "$folder" sysroot_linux-64=2.28 gcc_impl_linux-64 bash python=3.11 pip
            ;;
        rust)
            from_conda_forge "$folder" --no-deps \
                {rust,rust-src,rust-std-x86_64-unknown-linux-gnu}=1.100
            ;;
        esac
        touch "$folder/.complete"
    done
}

# from_conda_forge FOLDER ARGUMENT...
from_conda_forge() {
    micromamba create -qy -p "$1" -c conda-forge "${@:2}"
}

# private_apt SUITE ARCHITECTURE ARGUMENT...: runs apt-get with this machine's mirror, but with
# package lists of its own. We update them daily, because a mirror drops superseded packages.
private_apt() {
    local state=$downloads/apt/$1-$2 mirror
    local keys=/usr/share/keyrings/debian-archive-keyring.gpg
    local apt=(apt-get -qq -o Acquire::Retries=3 -o Debug::NoLocking=1 -o APT::Sandbox::User=root
        -o "APT::Architecture=$2" -o "APT::Architectures=$2" -o APT::Install-Recommends=false
        -o "Dir::State::lists=$state/lists" -o "Dir::Cache=$state/cache"
        -o "Dir::Etc::sourcelist=$state/sources.list" -o Dir::Etc::sourceparts=-)
    if [ ! -e "$state/updated-$(date -I)" ]; then
        mkdir -p "$state/lists/partial" "$state/cache/archives/partial"
        # shellcheck disable=SC2016 # apt-get expands this variable.
        mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep '/debian/$')
        echo "deb [signed-by=$keys] $(head -n 1 <<<"$mirror") $1 main" >"$state/sources.list"
        "${apt[@]}" --error-on=any update >&2 || return
        touch "$state/updated-$(date -I)"
    fi
    "${apt[@]}" "${@:3}"
}

# unpack FOLDER SUITE ARCHITECTURE ARGUMENT...: unpacks the packages that apt-get downloads when it
# is called with these arguments.
unpack() {
    local folder=$1 packages=$1/packages name package
    mkdir -p "$packages/partial"
    # A guest lays this folder over a root, where a real /bin would hide the link to /usr/bin.
    for name in bin sbin lib; do
        mkdir -p "$folder/usr/$name"
        ln -s "usr/$name" "$folder/$name"
    done
    (cd "$packages" && private_apt "${@:2}" --download-only -o "Dir::Cache::archives=$packages")
    for package in "$packages"/*.deb; do
        dpkg-deb --fsys-tarfile "$package" |
            tar --extract --no-same-permissions --keep-directory-symlink --directory "$folder"
    done
    rm -r "$packages"
}

# unpack_for_this_system FOLDER PACKAGE...: includes the dependencies that this machine lacks.
unpack_for_this_system() {
    unpack "$1" bookworm amd64 install --reinstall "${@:2}"
}

# unpack_aarch64_kernel FOLDER METAPACKAGE
unpack_aarch64_kernel() {
    local package
    package=$(private_apt trixie arm64 install --simulate -o Dir::State::status=/dev/null "$2" |
        awk '/^Inst linux-image-[0-9]/ { print $2 }')
    unpack "$1" trixie arm64 download "$package"
    # depmod would decompress thousands of drivers that no guest needs.
    rm -r "$1"/lib/modules/*/kernel/{sound,drivers/{gpu,iio,media,net,scsi,usb}}
    index_modules "$1"
}

index_modules() {
    depmod --basedir "$1" "$(ls "$1/lib/modules")"
}
