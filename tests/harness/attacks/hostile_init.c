/* Hostile process behaviour that container root can cause, but not from a shell.
 *
 * As init, it creates /ready and waits for a signal:
 *   SIGUSR1  the main thread exits, and another thread continues
 *   SIGUSR2  the process exits
 *   SIGHUP   it creates a sibling that is also an init, then /done
 *   SIGALRM  it leaves a thread that its parent traces, then creates /done
 *   SIGTERM  as for SIGALRM, and it forks a child that blocks its exit
 * Otherwise it does what its argument selects (see `command`). By default it creates a sibling with CLONE_PARENT. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/keyctl.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static void *stay(void *nothing) {
    for (;;)
        pause();
    return nothing;
}

static void *be_traced(void *nothing) {
    ptrace(PTRACE_TRACEME, 0, 0, 0);
    return nothing;
}

static int leave_traced_thread(void) {
    pthread_t thread;
    return pthread_create(&thread, NULL, be_traced, NULL) || pthread_join(thread, NULL);
}

static void end_thread(int number) {
    syscall(SYS_exit, 0);
}

static void *fault(void *nowhere) {
    usleep(50000);
    return *(void *volatile *)nowhere;
}

static void *handle_faults(void *nothing) {
    for (;;)
        signal(SIGSEGV, end_thread);
}

/* Create a sibling that is init of new namespaces. The kernel denies CLONE_PARENT to an init, but clears
 * SIGNAL_UNKILLABLE on a fault whose signal is blocked. That fault is fatal unless another thread sets a handler first. */
static void create_sibling_init(void) {
    pthread_t handling, faulting;
    pthread_create(&handling, NULL, handle_faults, NULL);
    sigset_t faults;
    sigemptyset(&faults);
    sigaddset(&faults, SIGSEGV);
    sigprocmask(SIG_BLOCK, &faults, NULL);
    pthread_create(&faulting, NULL, fault, NULL);
    pthread_join(faulting, NULL);
    if (syscall(SYS_clone, CLONE_PARENT | CLONE_NEWUSER | CLONE_NEWPID | SIGCHLD, 0, 0, 0, 0) == 0)
        stay(NULL);
    mkdir("/done", 0755);
    execl("/bin/sleep", "sleep", "1000", NULL);
}

/* Closing a pipe blocks while a child holds its lock, here in a splice() to a full socket. */
static int block_exit(void) {
    int ends[2], pair[2];
    if (pipe(ends) || socketpair(AF_UNIX, SOCK_STREAM, 0, pair) || write(ends[1], "x", 1) < 0)
        return 1;
    while (send(pair[0], "x", 1, MSG_DONTWAIT) > 0)
        continue;
    if (fork() == 0)
        _exit(close(ends[1]) || splice(ends[0], NULL, pair[0], NULL, 1, 0));
    return usleep(200000);
}

/* Print the key "word" of the session keyring, and replace its value. */
static int swap_key(void) {
    char text[64];
    long key = syscall(SYS_keyctl, KEYCTL_SEARCH, KEY_SPEC_SESSION_KEYRING, "user", "word", 0);
    long size = key < 0 ? 0 : syscall(SYS_keyctl, KEYCTL_READ, key, text, sizeof text);
    return write(1, text, size) < 0 || syscall(SYS_add_key, "user", "word", "left", 4, KEY_SPEC_SESSION_KEYRING) < 0;
}

static int command(const char *what) {
    if (!strcmp(what, "key"))
        return swap_key();
    if (!strcmp(what, "thread"))
        return leave_traced_thread();
    if (!strcmp(what, "signal"))
        return be_traced(NULL) || raise(SIGTERM);
    return syscall(SYS_clone, CLONE_PARENT | SIGCHLD, 0, 0, 0, 0) < 0;
}

int main(int count, char **words) {
    if (getpid() != 1)
        return command(words[count - 1]);
    sigset_t wanted;
    sigemptyset(&wanted);
    sigaddset(&wanted, SIGUSR1);
    sigaddset(&wanted, SIGUSR2);
    sigaddset(&wanted, SIGHUP);
    sigaddset(&wanted, SIGALRM);
    sigaddset(&wanted, SIGTERM);
    sigprocmask(SIG_BLOCK, &wanted, NULL);
    mkdir("/ready", 0755);
    int number;
    sigwait(&wanted, &number);
    if (number == SIGUSR2)
        return 0;
    if (number == SIGHUP)
        create_sibling_init();
    if (number == SIGALRM)
        return leave_traced_thread() || mkdir("/done", 0755) || pause();
    if (number == SIGTERM)
        return block_exit() || leave_traced_thread() || mkdir("/done", 0755) || pause();
    pthread_t other;
    pthread_create(&other, NULL, stay, NULL);
    pthread_exit(NULL);
}
