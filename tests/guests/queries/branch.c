// Executes one more line if it receives `b` on its console. The output is the same for every input.

volatile int mode;

void configure(int key) {
    if (key == 'b')
        mode = 1; // @guilty
    say("configured\n");
}

int main(void) {
    while (!(UART[5] & 1)) {}
    configure(UART[0]); // @configure
    return 0;
}
