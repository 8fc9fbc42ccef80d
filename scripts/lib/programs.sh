# shellcheck shell=bash
# Reads tests/support/programs, the table of the programs that tests need, for scripts/test and .ci/run.

# The programs from conda-forge and from unpacked Debian packages need no root, and stay in these folders.
conda_programs=$PWD/target/programs/conda unpacked_programs=$PWD/target/programs/unpacked
export PATH=$PATH:$conda_programs/bin:$unpacked_programs/usr/bin:$unpacked_programs/usr/sbin

# Prints the packages that a source has for these programs, or for all programs if none is named.
# Usage: packages SOURCE [PROGRAM...]
packages() {
    awk -F ' *[|] *' -v source="$1" -v names="${*:2}" '
        $2 == source && (names == "" || index(" " names " ", " " $1 " ")) { print $3 }
    ' tests/support/programs | xargs -rn 1 | sort -u | xargs -r
}

# Prints the packages that a source has for the programs that are missing on this machine.
# Usage: missing_packages SOURCE
missing_packages() {
    local name probe missing=()
    while IFS='|' read -r name _ _ probe; do
        sh -c "$probe" </dev/null &>/dev/null || missing+=("${name%% *}")
    done < <(grep -v '^#' tests/support/programs)
    ((${#missing[@]} == 0)) || packages "$1" "${missing[@]}"
}

# Prints the command that downloads a Debian package and unpacks it.
# Usage: unpack_command PACKAGE
# shellcheck disable=SC2016 # The shell that runs the command expands the variable.
unpack_command() {
    printf '(mkdir -p %q && cd "$_" && apt-get -o Acquire::Retries=3 download %s && dpkg -x %s_*.deb .)\n' \
        "$unpacked_programs" "$1" "$1"
}
