/* What root in a container can do with processes, and a shell cannot.
 *
 * As init it ends at SIGUSR2. At SIGUSR1 its first thread ends, and another one goes on.
 * As a command it leaves a process whose parent is its own parent. */
#define _GNU_SOURCE
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static void *stay(void *nothing) {
    for (;;)
        pause();
    return nothing;
}

int main(void) {
    if (getpid() != 1)
        return syscall(SYS_clone, CLONE_PARENT | SIGCHLD, 0, 0, 0, 0) < 0;
    sigset_t wanted;
    sigemptyset(&wanted);
    sigaddset(&wanted, SIGUSR1);
    sigaddset(&wanted, SIGUSR2);
    sigprocmask(SIG_BLOCK, &wanted, NULL);
    mkdir("/ready", 0755);
    int number;
    sigwait(&wanted, &number);
    if (number == SIGUSR2)
        return 0;
    pthread_t other;
    pthread_create(&other, NULL, stay, NULL);
    pthread_exit(NULL);
}
