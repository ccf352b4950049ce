/* The tap's thread-local storage. Stable Rust has none without the standard library. */

/* The layout of `ThreadState` in runtime.rs. */
struct thread_state {
    unsigned char kind;
    _Bool is_main;
    _Bool is_timer_slack_set;
};

/* The initial-exec model needs no call into the dynamic loader, and suits a preloaded library. */
static __thread struct thread_state state __attribute__((tls_model("initial-exec"))) = {0xff, 0, 0};

struct thread_state *heddle_thread_state(void) {
    return &state;
}
