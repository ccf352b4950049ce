# Functions that read tests/first-tier. Source this file at the top of the source tree.

# Succeeds if a command starts a release of QEMU that the table of quirks knows.
is_supported_qemu() { "$@" --version 2>/dev/null | grep -qE 'version (7\.2|(8|9|10)\.[0-9]|11\.[01])\.[1-4]?[0-9]\b'; }

# Succeeds if the host has a file or a program. Some tests start the distribution's QEMU and others the first one on
# the PATH, so both must be supported.
host_has() {
    case $1 in
    */*) [ -e "$1" ] ;;
    qemu-system-*) is_supported_qemu "$1" && is_supported_qemu env PATH="$PWD/target/unpacked/usr/bin:/usr/bin" "$1" ;;
    x86-assembler) as --32 -o /dev/null </dev/null 2>/dev/null ;;
    *) command -v "$1" >/dev/null ;;
    esac
}

# Prints each entry as "SUITE PATTERN MISSING...", with the programs and files that it needs but the host lacks.
first_tier_entries() {
    local word rest needed missing=""
    while read -r word rest; do
        case $word in
        "" | "#"*) ;;
        needs)
            missing=""
            for needed in $rest; do host_has "$needed" || missing+=" $needed"; done
            ;;
        *) echo "$word $rest$missing" ;;
        esac
    done <tests/first-tier
}

# Prints the first tier as a filter expression for nextest. With --available, it omits the entries that cannot run.
first_tier_filter() {
    local suite pattern missing
    echo -n "kind(lib) | kind(bin) | binary(=engine)"
    first_tier_entries | while read -r suite pattern missing; do
        [[ ${1:-} == --available && -n $missing ]] || echo -n " | (binary(=$suite) & test(/^($pattern)/))"
    done
}

# Prints a result for each entry of which no test has run. Arguments: the file with the tests' results, and the result
# for an entry that cannot run.
first_tier_gaps() {
    local suite pattern missing
    first_tier_entries | while read -r suite pattern missing; do
        if [ -n "$missing" ]; then
            echo "$2 $suite $pattern: needs $missing"
        elif ! grep -qE "^[a-z]+ heddle-tests::$suite ($pattern)" "$1"; then
            echo "failed $suite $pattern: no test has run for this entry of tests/first-tier"
        fi
    done
}
