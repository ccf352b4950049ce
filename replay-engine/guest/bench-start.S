# The entry point of the benchmark guest. The host patches three parameters at a fixed offset: the
# number of iterations, the number of one-second sleeps, and a page count N. If N is not zero, the
# guest does nothing but write to N pages, spaced three pages apart, in an endless loop. Each pass
# takes 5 * N + 3 instructions. The guest's RAM must be large enough for these pages.
    .section .start
    .globl _start, parameters
_start:
    j 1f
    .balign 16
parameters:
    .dword 0, 0, 0
1:  la sp, stack_top
    la t0, parameters
    ld a2, 16(t0)
    bnez a2, touch
    call main
touch:
    la a1, touched
    li a5, 3 * 4096
sweep:
    mv a4, a1
    mv a3, a2
2:  add a6, a6, a3
    sd a6, 0(a4)
    add a4, a4, a5
    addi a3, a3, -1
    bnez a3, 2b
    j sweep
