# Turns nextest's JUnit report into one line for each test: "passed SUITE TEST", "failed SUITE TEST: MESSAGE" or
# "skipped SUITE TEST: REASON". The message has both ends of the panic, so that a shortened log still shows the cause.
#
# Rust's test harness cannot skip a test at run time. Such a test prints a reason and returns, which the harness reports
# as a pass. After "left out: " the result is "skipped", and after "skipped: " it is the variable `unavailable`.

function attribute(key) {
    match($0, " " key "=\"[^\"]*\"")
    return substr($0, RSTART + length(key) + 3, RLENGTH - length(key) - 4)
}

function report() {
    gsub(/&apos;/, "'", reason)
    gsub(/&quot;/, "\"", reason)
    if (length(reason) > 800) reason = substr(reason, 1, 600) " ... " substr(reason, length(reason) - 194)
    if (name != "") print result, name (reason == "" ? "" : ": " reason)
}

/<testcase / {
    report()
    name = attribute("classname") " " attribute("name")
    result = "passed"
    reason = ""
}

/<(failure|error)[ >\/]/ {
    result = "failed"
    in_message = 1
}

in_message {
    line = $0
    sub(/^ *<[^>]*>(thread .* panicked )?/, "", line)
    if (line !~ /^note: run with/) reason = reason (reason == "" ? "" : " ") line
    if (/<\/(failure|error)>|\/>$/) in_message = 0
}

# The runner says why it stopped a test, or which signal killed it.
result == "failed" && reason == "" && match($0, /(^|<system-err>)\.\/test: /) {
    reason = substr($0, RSTART + RLENGTH)
}

result != "failed" && match($0, /(^|<system-out>|\.\.\. )skipped: /) {
    result = unavailable
    reason = substr($0, RSTART + RLENGTH)
}

result == "passed" && match($0, /(^|<system-out>|\.\.\. )left out: /) {
    result = "skipped"
    reason = substr($0, RSTART + RLENGTH)
}

END { report() }
