// Prints the names of those of its own symbols that the tap finds, each followed by "!" if the address is wrong.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdio.h>

int variable;
__thread long initialized_thread_local = 1;
__thread long thread_variable;
void function(void) {}
static void local_function(void) {}
__attribute__((visibility("hidden"))) void hidden_function(void) {}

static void check(const char *name, void *expected) {
    void *(*find)(const char *) = dlsym(RTLD_DEFAULT, "heddle_tap_symbol");
    if (find(name)) printf("%s%s ", name, find(name) == expected ? "" : "!");
}

static void *check_thread(void *unused) {
    check("thread_variable", &thread_variable);
    return unused;
}

int main(void) {
    check("variable", &variable);
    check("function", function);
    check("func", NULL);
    check("local_function", local_function);
    check("hidden_function", hidden_function);
    check_thread(NULL);
    pthread_t thread;
    return pthread_create(&thread, NULL, check_thread, NULL) || pthread_join(thread, NULL);
}
