# The shell functions that the cases in passes.rs use.

RISCV="qemu-system-riscv64 -M virt -m 16 -bios none -nic none -icount shift=9"
Q="$RISCV -nographic -kernel"
PC="qemu-system-x86_64 -m 16 -nic none -display none -serial stdio -no-reboot"
DEBUG_EXIT="$PC -device isa-debug-exit,iobase=0xf4,iosize=4 -kernel"

# builtin GUEST [OPTION...] and qemu GUEST [OPTION...] record a guest under the name g.
builtin() { guest=$1; shift; heddle record builtin --memory 4M --name g --kernel "$guest" "$@"; }
qemu() { guest=$1; shift; heddle record qemu --name g "$@" -- $Q "$guest"; }

# harness SCRIPT [OPTION...] runs a script under `heddle exec`.
harness() { script=$1; shift; heddle exec --label suite=s "$@" -- sh -c ". ./passes.sh; $script"; }

# after_line ACTION COMMAND... starts a command, and evaluates ACTION once it has printed a line. Returns its exit code.
after_line() {
    action=$1 fifo=console$$; shift
    rm -f $fifo; mkfifo $fifo
    "$@" > $fifo & pid=$!
    { read -r line; eval "$action"; cat > /dev/null; } < $fifo
    wait $pid
}

# stop SIGNAL COMMAND... sends a signal to a command once it has printed a line.
stop() { signal=$1; shift; after_line "kill -$signal \$pid" "$@"; }

# hang COMMAND... runs a command until it has printed a line, and exits as timeout(1) does.
hang() { stop TERM "$@"; exit 124; }

# monitor INPUT OPTION GUEST [PREFIX...] sends input to a monitor of the given kind once the guest has printed a line.
monitor() {
    rm -f mon.in; mkfifo mon.in; : > mon.out
    input=$1 option=$2 guest=$3; shift 3
    after_line 'echo "$input" > mon.in' "$@" $RISCV -name g -display none -serial stdio "$option" pipe:mon -kernel "$guest"
}
qmp() { printf '{"execute":"%s"}' qmp_capabilities "$@"; }

# await COMMAND... repeats a command until it succeeds, and gives up after a thousand attempts.
await() {
    attempts=0
    until "$@" > /dev/null 2>&1; do
        [ $((attempts += 1)) -lt 1000 ] || exit 99
        sleep 0.05
    done
}
has_batch() { batch=$(heddle get batches -o name) && [ -n "$batch" ]; }

# up [OPTION...] starts a cluster, which all later commands use.
up() {
    heddle up --data up --replicas 1 --shards 1 "$@" > up.log 2>&1 & up=$!
    trap 'kill $up; wait $up' EXIT
    export HEDDLE_CLUSTER=up
    await heddle get batches
}

# slow OPTION... starts a batch of two slow replays, and sets $batch. `wait $pid` then gives the exit code.
slow() {
    up --nodes 1 --slots 2 --interpret
    builtin spins --max-instructions 2G --label suite=s
    builtin spins --max-instructions 2G --label suite=s
    heddle replay -l suite=s "$@" & pid=$!
    await has_batch
}

# empty sets $id to a recording without events: the stored guest of a batch that never ends.
empty() {
    up --nodes 1
    heddle record builtin --kernel spins --on-cluster --repeat 1 & pid=$!
    await has_batch
    kill $pid
    id=$(heddle get recordings -l template -o json | grep -o '"id": *"[0-9a-f]*' | grep -o '[0-9a-f]*$')
}

# scoped makes all later commands run as a user who may not see the recording g.
scoped() {
    up --nodes 0 --mtls
    builtin ok --label suite=s
    heddle certificate --ca-dir up/tls/authority --role operator --scope team=other ann
    export HEDDLE_TLS=ann
}
