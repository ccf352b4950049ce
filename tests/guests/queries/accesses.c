// Writes the numbers from -5 to 4 to `level`, reads each back, and prints a line for each.

volatile int level, copy;

void set_level(int value) {
    level = value; // @write
}

void copy_level(void) {
    copy = level; // @read
}

void halfway(void) {
    say("halfway there\n");
}

void work(void) {
    SPIN(STEPS); // @spin
}

int main(void) {
    for (int value = -5; value < 5; value++) {
        if (value == 0)
            halfway(); // @halfway
        set_level(value); // @set
        copy_level();
        work(); // @work
        say("step done\n");
    }
    return 0;
}
