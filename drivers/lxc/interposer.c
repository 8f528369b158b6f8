/*
 * Wrappers around libc functions that liblxc calls where it offers no hook.
 *
 * The daemon preloads this library (LD_PRELOAD, see ld.so(8)) into the spawner, the only process that loads liblxc.
 * Container monitors are forks of the spawner and inherit the wrappers; executed programs do not.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

/* liblxc starts with no open descriptors and opens at most four per cgroup hierarchy. */
#define DESCRIPTOR_LIMIT 256
/* The size at which an application's log is rotated (see console_log.py), and the most that liblxc adds at once. */
#define APPLICATION_LOG_SIZE (1 << 20)
#define CONSOLE_CHUNK_SIZE 1024

static __typeof__(execve) *libc_execve;
static __typeof__(execvpe) *libc_execvpe;
static __typeof__(accept4) *libc_accept4;
static __typeof__(connect) *libc_connect;
static __typeof__(fork) *libc_fork;

static bool guard_exec;
static unsigned long long delegated_first, delegated_end;

/* Resolve at load time: the exec wrappers run inside the container's root, where the dynamic linker must not run. */
__attribute__((constructor)) static void resolve_libc_functions(void)
{
    libc_execve = dlsym(RTLD_NEXT, "execve");
    libc_execvpe = dlsym(RTLD_NEXT, "execvpe");
    libc_accept4 = dlsym(RTLD_NEXT, "accept4");
    libc_connect = dlsym(RTLD_NEXT, "connect");
    libc_fork = dlsym(RTLD_NEXT, "fork");
}

/* Close all directory descriptors before each exec in this process and its forks. */
void lxd_node_guard_exec(void)
{
    guard_exec = true;
}

/*
 * liblxc keeps the host's cgroup directories open until it executes the container's init. O_CLOEXEC closes them too
 * late: the path of init, or of its interpreter, can reach any host file through /proc/self/fd/N/../..
 * Other descriptors stay open, because liblxc reports a failed exec through a socket.
 */
static void close_directories(void)
{
    struct stat status;

    if (!guard_exec)
        return;
    for (int fd = 3; fd < DESCRIPTOR_LIMIT; fd++) {
        /* The container's seccomp filter or AppArmor profile can make fstat fail with any errno. */
        if (fstat(fd, &status) != 0 || S_ISDIR(status.st_mode))
            close(fd);
    }
}

/* liblxc 5 and 6 execute init with execvp. The other variants are wrapped in case a later release switches. */
int execvpe(const char *file, char *const argv[], char *const envp[])
{
    close_directories();
    return libc_execvpe(file, argv, envp);
}

int execvp(const char *file, char *const argv[])
{
    return execvpe(file, argv, environ);
}

int execve(const char *path, char *const argv[], char *const envp[])
{
    close_directories();
    return libc_execve(path, argv, envp);
}

int execv(const char *path, char *const argv[])
{
    return execve(path, argv, environ);
}

/* Declare the host IDs that /etc/subuid and /etc/subgid delegate to root. */
void lxd_node_set_delegated_ids(unsigned int first, unsigned int count)
{
    delegated_first = first;
    delegated_end = delegated_first + count;
}

/*
 * Do the work of the shell command "newuidmap PID FIRST HOST_FIRST COUNT...", or newgidmap, if it maps only delegated
 * IDs. Root needs these programs only for that check, and starting them takes a fifth of a container's start.
 * Returns false if the command must still be run.
 */
static bool write_id_map(const char *command)
{
    char kind, path[32], map[4096];
    unsigned long long first, host_first, count;
    size_t length = 0;
    int pid, parsed = 0;

    if (sscanf(command, "new%cidmap %d%n", &kind, &pid, &parsed) != 2 || !strchr("ug", kind))
        return false;
    for (command += parsed; *command; command += parsed) {
        if (sscanf(command, "%10llu %10llu %10llu%n", &first, &host_first, &count, &parsed) != 3)
            return false;
        if (host_first < delegated_first || host_first >= delegated_end || count > delegated_end - host_first)
            return false;
        length += snprintf(map + length, sizeof(map) - length, "%llu %llu %llu\n", first, host_first, count);
        if (length >= sizeof(map))
            return false;
    }
    snprintf(path, sizeof(path), "/proc/%d/%cid_map", pid, kind);
    int file = open(path, O_WRONLY | O_CLOEXEC);
    if (file < 0)
        return false;
    bool is_written = write(file, map, length) > 0;
    close(file);
    return is_written;
}

/* liblxc runs newuidmap and newgidmap with execl("/bin/sh", "sh", "-c", command, NULL), each in a fork. */
int execl(const char *path, const char *first, ...)
{
    size_t count = 1;
    va_list rest;

    va_start(rest, first);
    while (va_arg(rest, char *))
        count++;
    va_end(rest);

    char *argv[count + 1];
    argv[0] = (char *)first;
    va_start(rest, first);
    for (size_t i = 1; i <= count; i++)
        argv[i] = va_arg(rest, char *);
    va_end(rest);

    if (count == 3 && strcmp(path, "/bin/sh") == 0 && strcmp(argv[1], "-c") == 0 && write_id_map(argv[2]))
        _exit(0);
    return libc_execve(path, argv, environ);
}

/* How the processes that liblxc forks for a command are prepared. The lists of descriptors end with -1. */
static struct {
    bool is_active;
    int cgroup;
    const int *task_files, *private;
    int forks;
} attach;

/*
 * Prepare each fork of this process for entering a container, until lxd_node_end_attach is called. The child is put in
 * the v2 cgroup `cgroup`, unless that is -1, and in the v1 cgroups of `task_files`. It closes `private`.
 */
void lxd_node_begin_attach(int cgroup, const int *task_files, const int *private)
{
    attach = (__typeof__(attach)){.is_active = true, .cgroup = cgroup, .task_files = task_files, .private = private};
}

/* Return the number of forks that were prepared. */
int lxd_node_end_attach(void)
{
    attach.is_active = false;
    return attach.forks;
}

static void join_cgroup(int file)
{
    if (write(file, "0", 1) != 1)
        _exit(1);
    close(file);
}

/*
 * Moving a process to a cgroup costs an RCU grace period of 5 to 20 ms, which delays all other moves too. Neither a fork
 * into a v2 cgroup does, nor a thread that writes itself to the `tasks` file of a v1 cgroup.
 */
pid_t fork(void)
{
    if (!attach.is_active)
        return libc_fork();

    struct clone_args arguments = {.flags = CLONE_INTO_CGROUP, .exit_signal = SIGCHLD, .cgroup = attach.cgroup};
    pid_t pid = attach.cgroup < 0 ? -1 : syscall(SYS_clone3, &arguments, sizeof(arguments));
    bool must_move = attach.cgroup >= 0 && pid < 0;

    if (pid < 0)
        pid = libc_fork();
    if (pid != 0) {
        attach.forks++;
        return pid;
    }
    attach.is_active = false;
    if (must_move)
        join_cgroup(openat(attach.cgroup, "cgroup.procs", O_WRONLY | O_CLOEXEC));
    if (attach.cgroup >= 0)
        close(attach.cgroup);
    for (const int *file = attach.task_files; *file >= 0; file++)
        join_cgroup(*file);
    for (const int *file = attach.private; *file >= 0; file++)
        close(*file);
    /*
     * A signal to a process group (`kill 0`) would reach its members in all containers, and container root could
     * ptrace a dumpable process before its exec and take its descriptors.
     */
    if (setsid() < 0 || prctl(PR_SET_DUMPABLE, 0) != 0)
        _exit(1);
    return 0;
}

/* Give the stop hooks the wait status of init. liblxc tells it only to a daemon that is connected at that moment. */
pid_t waitpid(pid_t pid, int *status, int options)
{
    pid_t reaped = wait4(pid, status, options, NULL);
    const char *init = getenv("LXC_PID");
    char text[16];

    if (reaped > 0 && status && init && reaped == atoi(init)) {
        snprintf(text, sizeof(text), "%d", *status);
        setenv("LXD_NODE_WAIT_STATUS", text, 1);
    }
    return reaped;
}

/*
 * liblxc garbles a chunk of console output that it splits between two log files: it repeats the start in place of the
 * end. If a nearly full log appears to be full, the whole chunk goes to the next file.
 */
int fstat64(int fd, struct stat64 *status)
{
    if (fstatat64(fd < 0 ? -1 : fd, "", status, AT_EMPTY_PATH) != 0)
        return -1;

    off64_t space = APPLICATION_LOG_SIZE - status->st_size;

    if (guard_exec && space > 0 && space < CONSOLE_CHUNK_SIZE && (fcntl(fd, F_GETFL) & O_APPEND))
        status->st_size = APPLICATION_LOG_SIZE;
    return 0;
}

static bool peer_is_root(int fd)
{
    struct ucred peer;
    socklen_t size = sizeof(peer);

    return getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 && peer.uid == 0;
}

/*
 * A monitor listens on an abstract socket, which every local user can connect to. liblxc keeps idle connections open
 * and kills the container when it runs out of descriptors. After a shutdown it reads EOF and closes the connection.
 */
int accept4(int fd, __SOCKADDR_ARG address, socklen_t *restrict length, int flags)
{
    int connection = libc_accept4(fd, address, length, flags);

    if (connection >= 0 && !peer_is_root(connection))
        shutdown(connection, SHUT_RD);
    return connection;
}

/* liblxc 5 calls accept, liblxc 6 accept4. */
int accept(int fd, __SOCKADDR_ARG address, socklen_t *restrict length)
{
    return accept4(fd, address, length, 0);
}

/*
 * Every local user can bind the socket of a monitor that has exited, and liblxc trusts the descriptors, namespaces and
 * seccomp filter that it receives from there. Treat such a listener as absent.
 */
int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t length)
{
    int result = libc_connect(fd, address, length);

    if (result == 0 && !peer_is_root(fd)) {
        errno = ECONNREFUSED;
        return -1;
    }
    return result;
}
