// The startup code and console of the guests in this directory. A comment of the form `// @name` marks a line whose
// number a test looks up.

asm(".pushsection .text.init, \"ax\"\n"
    ".globl _start\n"
    ".type _start, @function\n"
    "_start: csrr a0, mhartid; li sp, 0x80100000; slli t0, a0, 16; add sp, sp, t0\n"
    "call main\n"
    "li t0, 0x100000; li t1, 0x5555; sw t1, 0(t0)\n"
    "1: j 1b\n"
    ".size _start, . - _start\n"
    ".popsection");

#define UART ((volatile unsigned char *)0x10000000)

static void say(const char *text) {
    while (*text) UART[0] = *text++;
}

// Executes two instructions for each step, all on the line that uses the macro.
#define SPIN(steps) asm volatile("mv t0, %0; 1: addi t0, t0, -1; bnez t0, 1b" : : "r"(steps) : "t0")
