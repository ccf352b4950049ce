/* Firmware for vexpress-a9 that sleeps 200 times and powers off. During each sleep, a timer expires without an interrupt.
   If PERIODIC is 0, that timer reloads 0, so QEMU sets it again and then stops it in the same callback. */

    .arm
    .macro put address, value
    ldr r0, =\address
    ldr r1, =\value
    str r1, [r0]
    .endm

    .global _start
_start:
    mrc p15, 0, r0, c0, c0, 5       /* Any other CPU only sleeps. */
    tst r0, #3
    bne 2f
    ldr r2, =200
    put 0x1e001000, 1               /* The interrupt controller passes only the second timer. */
    put 0x1e001100, 0x40000000
    put 0x1e000104, 0xff
    put 0x1e000100, 1
1:  put 0x1e000608, 0               /* The first timer expires after 0.3 ms. */
    put 0x1e000600, PERIODIC*30000
    put 0x1e000604, 30000
    put 0x1e000608, 3
    put 0x1e000628, 0               /* The second wakes the CPU after 1 ms. */
    put 0x1e000620, 100000
    put 0x1e000628, 5
    wfi
    put 0x1e00062c, 1
    put 0x1e001280, 0x40000000
    subs r2, #1
    bne 1b
    put 0x100000a4, 0xc0800000
2:  wfi
    b 2b
