// The guest of the census. QEMU's loader device writes its settings into RAM.
//
// The guest prints a hash of everything that it observes, so a replay that differs anywhere also differs in its output.

#include "board.h"

// The bits of `activities` and the values of `ending`, in the order of `Activity` and `Ending` in case.rs.
enum { IDLE = 1, FAST_TIMER = 2, INPUT = 4, CLOCKS = 8, RESETS = 16, DISK = 32, NETWORK = 64, ENTROPY = 128, TWO_CPUS = 256, HPET = 512 };
enum { POWER_OFF, EXIT, REBOOT, PANIC, WATCHDOG };

#define activities WORD(SETTINGS)
#define ending WORD(SETTINGS + 4)
// This lies outside the program, so a reset does not clear it.
#define boots WORD(SETTINGS + 8)

// A slow CPU would never leave the handler of the fast timer, so the timer slows down after this many ticks.
#define FAST_TICKS 600

static volatile unsigned hash, ticks;

static void observe(unsigned value) {
    hash = hash * 31 + value;
}

static void set_period(void) {
    set_timer(activities & FAST_TIMER && ticks < FAST_TICKS ? 20 : 1000);
}

void on_tick(void) {
    observe(++ticks);
    set_period();
}

static void wait(void) {
    observe(1);
    if (activities & IDLE) sleep();
}

static void print(const char *text) {
    while (*text) put(*text++);
}

#ifdef HAS_VIRTIO
#include "virtio.h"
#else
static void start_devices(void) {}
static void use_devices(void) {}
#endif

static void work(unsigned rounds) {
    while (rounds--) {
        for (unsigned i = 0; i < 5000; i++) observe(SHARED_COUNT);
        for (unsigned until = ticks + 2; ticks < until;) wait();
        if (activities & CLOCKS) observe(read_clocks());
#ifdef __i386__
        if (activities & HPET) observe(read_hpet());
#endif
        use_devices();
        for (unsigned digits = hash; digits; digits >>= 4) put('a' + digits % 16);
        put('\n');
    }
}

void run(void) {
    extern char __bss_start[], _end[];
    for (volatile char *at = __bss_start; at < _end; at++) *at = 0;
    SHARED_COUNT = 0;
    start_board();
    set_period();
    if (activities & TWO_CPUS) start_second_cpu();
    // A reset of `mps2-an521` omits the second CPU, which may then never count again.
    while (activities & TWO_CPUS && !boots && !SHARED_COUNT) wait();
    start_devices();
    work(2);
    if (activities & RESETS && boots++ < 2) {
#ifdef HAS_VIRTIO
        // A reset that meets a disk request does not replay, and Heddle warns about it.
        if (activities & DISK) complete(&disk);
#endif
        reset();
        for (;;) wait();
    }
    print("ready\n");
    for (int typed = -1; activities & INPUT && typed != '\n'; observe(typed)) {
        for (; (typed = get()) < 0; wait()) use_devices();
    }
    work(10);
    print("done\n");
    use_devices();
    if (ending == POWER_OFF) power_off();
    if (ending == EXIT) exit_with_33();
    if (ending == REBOOT) reset();
#ifdef __i386__
    if (ending == PANIC) out8(0x505, 1);
    if (ending == WATCHDOG) start_watchdog();
#endif
    // If the host ends the run, it finds the guest in the middle of its work.
    while (ending > WATCHDOG) work(1);
    for (;;) wait();
}
