/*
 * PID 1 of an application container: starts the application, forwards signals to it, reaps orphans, and exits with its
 * status. It is linked statically, because the image need not have a C library.
 *
 * Usage: init COMMAND_FILE [CAPABILITIES]
 *
 * CAPABILITIES is the hexadecimal mask of those that the container's processes may have. By default they have all.
 *
 * The daemon holds a lock on the file until the container is ready. It then consists of NUL-terminated fields:
 *
 *     IS_INIT UID GID DIRECTORY PROGRAM   COUNT GROUP...   COUNT ARGUMENT...   COUNT NAME=VALUE...   DOMAIN_NAME
 *
 * If IS_INIT is 1, the application replaces this process. If the daemon dies first, the file is incomplete.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/capability.h>
#include <net/if.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

/* The exit statuses of shells and Docker. */
enum { SETUP_FAILED = 125, NOT_EXECUTABLE = 126, NOT_FOUND = 127, SIGNALED = 128 };

static char *next_field, *fields_end;
static volatile pid_t application;

static _Noreturn void fail(int status, const char *action, const char *object)
{
    fprintf(stderr, "lxd-node: cannot %s %s: %s\n", action, object, strerror(errno));
    _exit(status);
}

static void wait_for_command(const char *path)
{
    struct stat status;
    int file = open(path, O_RDONLY);

    if (file < 0 || flock(file, LOCK_SH) != 0 || fstat(file, &status) != 0)
        fail(SETUP_FAILED, "open", path);
    next_field = mmap(NULL, status.st_size, PROT_READ, MAP_PRIVATE, file, 0);
    if (next_field == MAP_FAILED)
        fail(SETUP_FAILED, "read", path);
    fields_end = next_field + status.st_size;
    close(file);
}

static char *read_text(void)
{
    char *text = next_field;
    char *end = memchr(text, '\0', fields_end - text);

    if (!end) {
        errno = ENODATA;
        fail(SETUP_FAILED, "read", "the command");
    }
    next_field = end + 1;
    return text;
}

static unsigned long read_number(void)
{
    return strtoul(read_text(), NULL, 10);
}

/* Allocate an array with a terminating zero. */
static void *allocate(size_t count, size_t size)
{
    void *array = calloc(count + 1, size);

    if (!array)
        fail(SETUP_FAILED, "read", "the command");
    return array;
}

static char **read_list(void)
{
    size_t count = read_number();
    char **list = allocate(count, sizeof(*list));

    for (size_t i = 0; i < count; i++)
        list[i] = read_text();
    return list;
}

static void set_all_handlers(struct sigaction action)
{
    sigset_t none;

    for (int number = 1; number < NSIG; number++)
        sigaction(number, &action, NULL);
    signal(SIGCHLD, SIG_DFL);
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
}

static _Noreturn void execute(void)
{
    uid_t uid = read_number();
    gid_t gid = read_number();
    const char *directory = read_text();
    const char *program = read_text();
    size_t group_count = read_number();
    gid_t *groups = allocate(group_count, sizeof(*groups));

    for (size_t i = 0; i < group_count; i++)
        groups[i] = read_number();
    char **arguments = read_list();
    char **environment = read_list();
    const char *domain = read_text();

    if (*domain && setdomainname(domain, strlen(domain)) != 0)
        fail(SETUP_FAILED, "set", "the domain name");
    setsid();
    /* Let the application reopen the console as /dev/stdout, also after it has switched to another user. */
    if (isatty(STDOUT_FILENO) && (fchown(STDOUT_FILENO, uid, -1) != 0 || fchmod(STDOUT_FILENO, 0622) != 0))
        fail(SETUP_FAILED, "change the owner of", "the console");
    if (chdir(directory) != 0)
        fail(SETUP_FAILED, "enter", directory);
    if (setgroups(group_count, groups) != 0 || setgid(gid) != 0 || setuid(uid) != 0)
        fail(SETUP_FAILED, "switch to", "the application's user and groups");
    umask(022);
    set_all_handlers((struct sigaction){.sa_handler = SIG_DFL});
    execve(program, arguments, environment);
    fail(errno == ENOENT ? NOT_FOUND : NOT_EXECUTABLE, "execute", program);
}

/* The console's signals are dropped: a viewer who attaches causes SIGWINCH, which tells Apache to exit. */
static void forward(int number, siginfo_t *origin, void *context)
{
    (void)context;
    if (origin->si_code != SI_KERNEL)
        kill(application, number);
}

/* liblxc does this only for a container that has a NIC. */
static void enable_loopback(void)
{
    struct ifreq request = {.ifr_name = "lo", .ifr_flags = IFF_UP};
    int control = socket(AF_INET, SOCK_DGRAM, 0);

    if (control >= 0) {
        ioctl(control, SIOCSIFFLAGS, &request);
        close(control);
    }
}

/*
 * Images log to /proc/1/fd/1, because the application is PID 1 in Docker. The kernel opens that directory only to the
 * user of this process, so it is covered with plain symlinks.
 */
static void share_streams(void)
{
    static const char *const links[] = {"/proc/1/fd/0", "/proc/1/fd/1", "/proc/1/fd/2"};
    bool failed = mount("tmpfs", "/proc/1/fd", "tmpfs", MS_NOSUID | MS_NODEV | MS_NOEXEC, "mode=755,size=4k") != 0;

    for (size_t i = 0; i < sizeof(links) / sizeof(*links) && !failed; i++)
        failed = symlink("/dev/console", links[i]) != 0;
    if (failed)
        fprintf(stderr, "lxd-node: only root can write to /proc/1/fd/1: %s. Use /dev/stdout\n", strerror(errno));
}

/* Limit what any program gets when it is executed. This process keeps its capabilities, which it still needs. */
static void limit_bounding_set(uint64_t kept)
{
    for (int number = 0; number < 64; number++) {
        if (!(kept >> number & 1) && prctl(PR_CAPBSET_READ, number) == 1 && prctl(PR_CAPBSET_DROP, number) != 0)
            fail(SETUP_FAILED, "drop", "a capability");
    }
}

static void limit_own_capabilities(uint64_t kept)
{
    struct __user_cap_header_struct header = {.version = _LINUX_CAPABILITY_VERSION_3};
    struct __user_cap_data_struct sets[_LINUX_CAPABILITY_U32S_3];

    if (syscall(SYS_capget, &header, sets) != 0)
        fail(SETUP_FAILED, "read", "the capabilities");
    for (size_t i = 0; i < _LINUX_CAPABILITY_U32S_3; i++) {
        sets[i].permitted &= kept >> 32 * i;
        sets[i].effective &= kept >> 32 * i;
    }
    if (syscall(SYS_capset, &header, sets) != 0)
        fail(SETUP_FAILED, "drop", "a capability");
}

/*
 * Start the application as a child. It waits until this process has given up its other capabilities, because an
 * application with CAP_SYS_PTRACE could use them. Forwarding signals to another user takes CAP_KILL.
 */
static void start_child(uint64_t kept)
{
    int gate[2];
    char nothing;

    if (pipe2(gate, O_CLOEXEC) != 0 || (application = fork()) < 0)
        fail(SETUP_FAILED, "start", "the application");
    if (application == 0) {
        close(gate[1]);
        if (read(gate[0], &nothing, 1) != 0)
            fail(SETUP_FAILED, "start", "the application");
        execute();
    }
    limit_own_capabilities(kept | 1 << CAP_KILL);
    close(gate[0]);
    close(gate[1]);
}

int main(int argc, char **argv)
{
    sigset_t all;
    int status;

    if (argc != 2 && argc != 3)
        return SETUP_FAILED;
    /* The kernel discards a signal for PID 1 that is neither blocked nor handled. */
    sigfillset(&all);
    sigprocmask(SIG_SETMASK, &all, NULL);
    /* Before the wait, because commands can already be executed meanwhile, and they get this bounding set. */
    uint64_t capabilities = argc == 3 ? strtoull(argv[2], NULL, 16) : UINT64_MAX;
    limit_bounding_set(capabilities);
    wait_for_command(argv[1]);
    enable_loopback();
    /* Take the console as the controlling terminal. Otherwise the application would get it by opening it. */
    setsid();
    ioctl(STDIN_FILENO, TIOCSCTTY, 0);

    bool is_init = read_number();
    if (is_init)
        execute();
    if (isatty(STDOUT_FILENO))
        share_streams();
    start_child(capabilities);
    set_all_handlers((struct sigaction){.sa_sigaction = forward, .sa_flags = SA_SIGINFO});
    while (wait(&status) != application)
        continue;
    return WIFSIGNALED(status) ? SIGNALED + WTERMSIG(status) : WEXITSTATUS(status);
}
