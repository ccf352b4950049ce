// A Linux program that prints its own addresses, and crashes in its library if its argument is 2.
// If the argument is 6, it calls a pointer that consists of text. With 7, its stack overflows.
// With 8, it overwrites a return address with text, and with 9, with zeros. With 10, it traps.
// With -DLIBRARY, this is that library. Each value of SALT gives other code at the same addresses.

#ifdef LIBRARY
int libentry_total, libentry_round, *libentry_place = &libentry_total;

int add_entry(int *entry) {
    if (libentry_round == 0) return 0;
    return libentry_total += *entry;
}
#else
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

int add_entry(int *entry);
extern int libentry_round, *libentry_place;
int *chosen_entry;

void recurse(void) {
    volatile char frame[4096];
    frame[0] = 0;
    recurse();
}

static int is_text;

void smash(void) {
    static int index;
    volatile char name[8];
    for (index = 0; index < 64; index++) name[index] = is_text * ('A' + index);
}

void call_smash(void) { smash(); }

// The return address of this call is the start of its target.
_Noreturn void fail(void);
void give_up(void) { fail(); }
void fail(void) { __builtin_trap(); }

// These two functions are 1 MiB apart, so their pages would share an entry in a small cache.
__attribute__((aligned(4096))) void choose(int *entry, int round) {
    chosen_entry = round == 2 + SALT ? 0 : entry;
}

__asm__(".text; .skip (1 << 20) - 4096");

__attribute__((aligned(4096))) int main(int count, char **arguments) {
    int round = atoi(arguments[1]);
    if (round == 6) ((void (*)(void))0x776f6c667265766c)();
    if (round == 7) recurse();
    if (round == 10) give_up();
    is_text = round == 8;
    if (round >= 8) call_smash();
    printf("@run %d %p %p\n", getpid(), choose, &chosen_entry);
    fflush(stdout);
    libentry_round = round;
    // The child writes to the library's variable without running the library's code.
    if (round == 4 && fork() == 0) _exit(*libentry_place = 77);
    wait(0);
    // A call into a page that is not loaded would have no caller.
    (void)*(volatile char *)choose;
    choose(&round, round);
    add_entry(chosen_entry);
    return round;
}
#endif
