/* A bare-metal RISC-V guest that copies `:tt` to `:tt` until a read returns nothing. */

char stack[4096] __attribute__((aligned(16)));

/* This must be the first code in the file, because QEMU starts at the beginning of RAM. */
__asm__(".text\n.globl _start\n_start: la sp, stack + 4096\nj main");

enum { OPEN = 1, WRITE = 5, READ, EXIT_EXTENDED = 0x20 };

static long call(long number, long a, long b, long c) {
    long block[] = {a, b, c};
    register long result __asm__("a0") = number;
    register const void *argument __asm__("a1") = block;
    __asm__ volatile(".balign 16\nslli x0, x0, 0x1f\nebreak\nsrai x0, x0, 7" : "+r"(result) : "r"(argument) : "memory");
    return result;
}

int main(void) {
    static char buffer[256];
    long in = call(OPEN, (long)":tt", 0, 3), out = call(OPEN, (long)":tt", 4, 3), bytes;
    call(WRITE, out, (long)">", 1);
    while ((bytes = sizeof buffer - call(READ, in, (long)buffer, sizeof buffer)) > 0) call(WRITE, out, (long)buffer, bytes);
    return call(EXIT_EXTENDED, 0x20026, 7, 0);
}
