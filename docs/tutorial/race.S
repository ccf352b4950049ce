# A guest with a race that it loses about once in 300 boots. A timer interrupt and the main program both
# increment the same counter. The main program reads it, waits, and writes it back. The time of the interrupt
# depends on the wall clock. A lost update shows only in the console output; the guest powers off normally
# either way.
    .equ uart, 0x10000000
    .equ power, 0x100000
    .equ rtc, 0x101000
    .equ mtime, 0x200bff8
    .equ mtimecmp, 0x2004000
    .equ spread, 2400       # range of the interrupt's delay, in ticks of 100 ns

    .globl _start
    .type _start, @function
_start:
    .option norvc
    .option norelax
    la t0, on_timer
    csrw mtvec, t0
    li t0, rtc
    lwu t1, 0(t0)
    li t0, spread
    remu t1, t1, t0
    li t0, mtime
    ld t2, 0(t0)
    add t1, t1, t2
    addi t1, t1, 20
    li t0, mtimecmp
    sd t1, 0(t0)
    li t0, 0x80             # timer interrupt
    csrs mie, t0
    csrsi mstatus, 8
    li a0, 3700
    call work
    call count
    li a0, 11000
    call work
    # Loop until the interrupt has arrived.
1:  la t0, seen
    ld t0, 0(t0)
    beqz t0, 1b
    la t0, number
    ld t0, 0(t0)
    li t1, 2
    beq t0, t1, 2f
    call report_lost
2:  la a0, done
    call print
    li t0, power
    li t1, 0x5555
    sw t1, 0(t0)
3:  j 3b

    .type work, @function
work:
    addi a0, a0, -1
    bnez a0, work
    ret

    .type count, @function
count:
    la t0, number
    ld t1, 0(t0)
    li t2, 49
1:  addi t2, t2, -1
    bnez t2, 1b
    addi t1, t1, 1
    sd t1, 0(t0)
    ret

    .type report_lost, @function
report_lost:
    mv s1, ra
    la a0, lost
    call print
    mv ra, s1
    ret

    .type print, @function
print:
    li t0, uart
1:  lbu t1, 0(a0)
    beqz t1, 2f
    sb t1, 0(t0)
    addi a0, a0, 1
    j 1b
2:  ret

    .align 4
    .type on_timer, @function
on_timer:
    csrw mscratch, t0
    la s2, number
    ld s3, 0(s2)
    addi s3, s3, 1
    sd s3, 0(s2)
    la s2, seen
    li s3, 1
    sd s3, 0(s2)
    li s2, mtimecmp
    li s3, -1
    sd s3, 0(s2)
    csrr t0, mscratch
    mret

    .align 3
number: .dword 0
seen: .dword 0
lost: .asciz "BUG: an update was lost\n"
done: .asciz "done\n"
