# Turns nextest's JUnit report into one line for each test: "passed SUITE TEST", "failed SUITE TEST" or
# "skipped SUITE TEST: REASON".
#
# Rust's test harness cannot skip a test at run time. Such a test prints "skipped: REASON" and returns, which the
# harness reports as a pass.

function attribute(key) {
    match($0, " " key "=\"[^\"]*\"")
    return substr($0, RSTART + length(key) + 3, RLENGTH - length(key) - 4)
}

function report() {
    if (name != "") print result, name (result == "skipped" ? ": " reason : "")
}

/<testcase / {
    report()
    name = attribute("classname") " " attribute("name")
    result = "passed"
}

/<(failure|error)[ >\/]/ { result = "failed" }

result == "passed" && match($0, /(^|<system-out>|\.\.\. )skipped: /) {
    result = "skipped"
    reason = substr($0, RSTART + RLENGTH)
    gsub(/&apos;/, "'", reason)
}

END { report() }
