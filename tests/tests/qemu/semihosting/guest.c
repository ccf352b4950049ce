/* A bare-metal RISC-V guest that makes each kind of semihosting request. */

enum {
    OPEN = 1, CLOSE, WRITEC, WRITE0, WRITE, READ, ISTTY = 9, SEEK, FLEN = 12, TMPNAM, REMOVE, RENAME,
    CLOCK, TIME, SYSTEM, ERRNO, GET_CMDLINE = 0x15, HEAPINFO, EXIT_EXTENDED = 0x20, ELAPSED = 0x30,
};

char stack[4096] __attribute__((aligned(16)));
/* Larger than one record of the log. */
static char large[3 << 20];

/* This must be the first code in the file, because QEMU starts at the beginning of RAM. */
__asm__(".text\n.globl _start\n_start: la sp, stack + 4096\nj main");

static long request(long number, const void *argument) {
    register long result __asm__("a0") = number;
    register const void *block __asm__("a1") = argument;
    __asm__ volatile(".balign 16\nslli x0, x0, 0x1f\nebreak\nsrai x0, x0, 7" : "+r"(result) : "r"(block) : "memory");
    return result;
}

static long call(long number, long a, long b, long c, long d) {
    long block[] = {a, b, c, d};
    return request(number, block);
}

static long length(const char *text) {
    long bytes = 0;
    while (text[bytes]) bytes++;
    return bytes;
}

#define TEXT(text) (long)(text), length(text)

static long open(const char *path, long mode) { return call(OPEN, (long)path, mode, length(path), 0); }

static long out;

static void print(const char *text) { call(WRITE, out, TEXT(text), 0); }

/* Prints the low 32 bits of a value, and then computes for a while, so that a snapshot can follow. */
static void show(const char *name, unsigned long value) {
    static char digits[] = "=00000000\n";
    for (int at = 8; at > 0; at--, value >>= 4) digits[at] = "0123456789abcdef"[value & 15];
    print(name);
    print(digits);
    for (volatile int count = 0; count < 100000; count++) {}
}

int main(void) {
    static char line[64], word[8], name[256];
    static long heap[4], elapsed[2];
    long in = open(":tt", 0);
    out = open(":tt", 4);
    long features = open(":semihosting-features", 0);
    call(READ, features, (long)word, 4, 0);
    show("magic", word[0]);
    call(READ, features, (long)word, 1, 0);
    show("features", word[0]);
    long err = open(":tt", 8);
    show("handle", err);
    call(WRITE, err, TEXT("error\n"), 0);
    request(WRITEC, "c");
    request(WRITE0, " and string\n");
    call(GET_CMDLINE, (long)line, sizeof line, 0, 0);
    print(line);
    print("\n");
    call(HEAPINFO, (long)heap, 0, 0, 0);
    show("heap", heap[1]);
    show("tty", call(ISTTY, out, 0, 0, 0));
    show("time", request(TIME, 0));
    show("clock", request(CLOCK, 0));
    request(ELAPSED, elapsed);
    show("elapsed", elapsed[0]);
    call(TMPNAM, (long)name, 1, sizeof name, 0);
    show("name", name[length(name) - 3]);

    open("missing", 0);
    show("errno", request(ERRNO, 0));
    long file = open("input", 0);
    show("length", call(FLEN, file, 0, 0, 0));
    call(SEEK, file, 1, 0, 0);
    show("unread", call(READ, file, (long)large, sizeof large, 0));
    show("last", large[sizeof large - 2]);
    call(CLOSE, file, 0, 0, 0);
    file = open("draft", 4);
    call(WRITE, file, TEXT("written"), 0);
    call(CLOSE, file, 0, 0, 0);
    show("rename", call(RENAME, TEXT("draft"), TEXT("output")));
    show("remove", call(REMOVE, TEXT("input"), 0, 0));
    show("system", call(SYSTEM, TEXT("echo ran >command; exit 3"), 0, 0));
    for (int at = 0; at < 2; at++) {
        call(READ, in, (long)word, 1, 0);
        show("typed", word[0]);
    }
    return call(EXIT_EXTENDED, 0x20026, 7, 0, 0);
}
