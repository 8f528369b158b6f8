/*
 * Relays the connections and datagrams of one proxy device.
 *
 * forkproxy.py binds the listening sockets, enters the target's network namespace and executes this program as root.
 * Each line of standard input has a listening descriptor and its target port. forkproxy.py describes the options.
 *
 * The program never interprets what it relays. The number of clients is limited, and a failure affects only its own
 * session.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <getopt.h>
#include <grp.h>
#include <ifaddrs.h>
#include <limits.h>
#include <linux/capability.h>
#include <linux/magic.h>
#include <linux/openat2.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <search.h>
#include <signal.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/queue.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <sys/vfs.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define CHUNK 65536 /* The most that is held for a peer that does not read. Any datagram fits. */
#define MAX_UDP_PAYLOAD 65507
#define MAX_UDP_SESSIONS 4096 /* Beyond that, the least recently used session is closed. */
#define MAX_PASSED_FDS 32
#define MAX_UID_RANGES 340 /* The kernel's limit. */
#define MAX_SYMLINKS 40
#define LOOKUP_RETRIES 100 /* openat2 returns EAGAIN on a concurrent rename. */
#define UDP_IDLE_MS (30 * 60 * 1000)
#define UDP_LINGER_MS 5000 /* How long to wait for UDP replies after a stream client has finished sending. */
#define ACCEPT_RETRY_MS 100

enum protocol { TCP, UDP, UNIX };

/* A descriptor in the event loop. It is the first member of the structure that `ready` handles. */
struct watch {
    int fd;
    uint32_t events;
    void (*ready)(struct watch *, uint32_t events);
};

struct listener {
    struct watch watch;
    char target_port[6];
    struct listener *next_paused;
    int waiting_client; /* Accepted while the target's backlog was full, or -1. */
    int retry_ms;
};

/* Data that was received, and the descriptors that came with it. */
struct message {
    char *data;
    size_t length, control_length;
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(MAX_PASSED_FDS * sizeof(int))];
};

/* One of the two sockets of a session. */
struct side {
    struct watch watch;
    struct session *session;
    struct message *unsent; /* Received here, and not yet accepted by the other side. */
    bool ended;             /* Nothing more is relayed from here. */
    bool discarding;        /* It has ended, but is still read. */
};

struct session {
    struct side client, server; /* A UDP client has no socket of its own. */
    bool connecting;
    int64_t deadline; /* Zero unless the session is in `expiring`. */
    TAILQ_ENTRY(session) link;
    struct listener *listener; /* With `address`, the key of a UDP client. */
    struct sockaddr_storage address;
    socklen_t address_length;
};

static struct {
    enum protocol listen, connect;
    const char *target, *pools, *socket_name;
    int status, root, socket_directory;
    unsigned long max_sessions, uid, gid, capabilities;
    bool proxy_protocol, own_address;
    struct { unsigned long first, count; } uid_ranges[MAX_UID_RANGES];
    size_t uid_range_count;
} options = {.status = STDERR_FILENO, .root = -1};

static int epoll;
static char buffer[CHUNK];
static unsigned long session_count;
static void *udp_sessions; /* A tree of tsearch(3). */
/* All sessions of a proxy have the same timeout, so appending keeps them sorted by deadline. */
static TAILQ_HEAD(, session) expiring = TAILQ_HEAD_INITIALIZER(expiring);
static struct listener *paused;
static int64_t resume_time;

/* Reports a failure to start, unless `succeeded`. */
static void require(bool succeeded, const char *action)
{
    if (!succeeded) {
        dprintf(options.status, "cannot %s: %m", action);
        exit(1);
    }
}

static int64_t now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/* Sets the events to wait for. Without any, the descriptor is removed, or epoll would keep reporting a hang-up. */
static bool wait_for(struct watch *watch, uint32_t events)
{
    int operation = !events ? EPOLL_CTL_DEL : watch->events ? EPOLL_CTL_MOD : EPOLL_CTL_ADD;
    struct epoll_event event = {.events = events, .data.ptr = watch};
    if (events != watch->events && epoll_ctl(epoll, operation, watch->fd, &event))
        return false;
    watch->events = events;
    return true;
}

/* Finding the target's socket file. Each function that opens one returns an O_PATH descriptor, or -1. */

static bool is_pool(const struct stat *directory)
{
    DIR *pools = options.pools ? opendir(options.pools) : NULL;
    if (!pools) /* A user who may not list the pools cannot enter them either. */
        return options.pools && errno != EACCES && errno != ENOENT;
    bool found = false;
    struct stat pool;
    for (struct dirent *entry; !found && (entry = readdir(pools));)
        found = strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..") &&
                !fstatat(dirfd(pools), entry->d_name, &pool, 0) && pool.st_dev == directory->st_dev &&
                pool.st_ino == directory->st_ino;
    closedir(pools);
    return found;
}

/* Follows the host's symlinks, but none in /proc and none after entering a storage pool, where containers make them. */
static int open_on_host(int directory, const char *path, bool *in_pool, int *symlinks)
{
    int here = openat(directory, *path == '/' ? "/" : ".", O_PATH);
    while (here >= 0 && *(path += strspn(path, "/"))) {
        size_t length = strcspn(path, "/");
        char *name = strndup(path, length), link[PATH_MAX] = "";
        int next = name ? openat(here, name, O_PATH | O_NOFOLLOW) : -1, result = -1;
        struct stat status;
        struct statfs file_system;
        if (next >= 0 && !fstat(next, &status)) {
            if (!S_ISLNK(status.st_mode)) {
                *in_pool = *in_pool || (S_ISDIR(status.st_mode) && is_pool(&status));
                result = dup(next);
            } else if (!*in_pool && ++*symlinks <= MAX_SYMLINKS && !fstatfs(next, &file_system) &&
                       file_system.f_type != PROC_SUPER_MAGIC && readlinkat(next, "", link, sizeof link - 1) > 0) {
                result = open_on_host(here, link, in_pool, symlinks);
            }
        }
        free(name);
        close(next);
        close(here);
        here = result;
        path += length;
    }
    return here;
}

static int open_in_container(const char *path)
{
    struct open_how how = {.flags = O_PATH, .resolve = RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS};
    int file, attempts = 0;
    do
        file = syscall(SYS_openat2, options.root, path, &how, sizeof how);
    while (file < 0 && errno == EAGAIN && ++attempts < LOOKUP_RETRIES);
    return file;
}

/* Container root can make any path lead to a socket that the host shares, whose server may trust host root. */
static bool is_allowed_owner(uid_t owner)
{
    for (size_t i = 0; i < options.uid_range_count; i++)
        if (owner >= options.uid_ranges[i].first && owner - options.uid_ranges[i].first < options.uid_ranges[i].count)
            return true;
    return !options.uid_range_count;
}

/* Connecting to the target. Each function returns a socket, which may still be connecting, or -1. */

static int connect_to(const void *address, socklen_t length)
{
    int family = ((const struct sockaddr *)address)->sa_family;
    int server = socket(family, (options.connect == UDP ? SOCK_DGRAM : SOCK_STREAM) | SOCK_NONBLOCK, 0);
    if (server >= 0 && connect(server, address, length) && errno != EINPROGRESS) {
        close(server);
        return -1;
    }
    return server;
}

static int connect_to_file(void)
{
    bool in_pool = false;
    int symlinks = 0, server = -1;
    int file = options.root >= 0 ? open_in_container(options.target)
                                 : open_on_host(AT_FDCWD, options.target, &in_pool, &symlinks);
    struct stat status;
    if (file >= 0 && !fstat(file, &status) && S_ISSOCK(status.st_mode) && is_allowed_owner(status.st_uid)) {
        struct sockaddr_un address = {.sun_family = AF_UNIX};
        snprintf(address.sun_path, sizeof address.sun_path, "/proc/self/fd/%d", file);
        server = connect_to(&address, sizeof address);
    }
    close(file);
    return server;
}

static int connect_to_abstract_name(void)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    size_t length = strlen(options.target);
    if (length > sizeof address.sun_path)
        return -1;
    memcpy(address.sun_path + 1, options.target + 1, length - 1);
    return connect_to(&address, offsetof(struct sockaddr_un, sun_path) + length);
}

/*
 * Connects to the first address of the namespace's interfaces, preferably of the target's IP version. The kernel would
 * take a wildcard for the loopback address, from which many servers accept clients without a password.
 */
static int connect_to_own_address(const char *port)
{
    int preferred = strchr(options.target, ':') ? AF_INET6 : AF_INET, server = -1;
    struct ifaddrs *all;
    struct sockaddr *best = NULL;
    if (getifaddrs(&all))
        return -1;
    for (struct ifaddrs *one = all; one; one = one->ifa_next) {
        struct sockaddr *address = one->ifa_addr;
        if (!address || one->ifa_flags & IFF_LOOPBACK || !(one->ifa_flags & IFF_UP))
            continue;
        bool usable = address->sa_family == AF_INET ||
                      (address->sa_family == AF_INET6 && !((struct sockaddr_in6 *)address)->sin6_scope_id);
        if (usable && (!best || (best->sa_family != preferred && address->sa_family == preferred)))
            best = address;
    }
    if (best) {
        ((struct sockaddr_in *)best)->sin_port = htons(atoi(port)); /* At the same offset in both versions. */
        server = connect_to(best, best->sa_family == AF_INET ? sizeof(struct sockaddr_in) : sizeof(struct sockaddr_in6));
    }
    freeifaddrs(all);
    errno = 0; /* The caller retries after EAGAIN, which is meant for Unix sockets. */
    return server;
}

static int connect_to_target(const struct listener *listener)
{
    if (options.connect == UNIX)
        return *options.target == '@' ? connect_to_abstract_name() : connect_to_file();
    if (options.own_address)
        return connect_to_own_address(listener->target_port);
    /* Parsed each time, because the interface of a link-local address may appear later. */
    struct addrinfo hints = {.ai_flags = AI_NUMERICHOST | AI_NUMERICSERV}, *found;
    if (getaddrinfo(*options.target ? options.target : "0.0.0.0", listener->target_port, &hints, &found))
        return -1;
    int server = connect_to(found->ai_addr, found->ai_addrlen);
    freeaddrinfo(found);
    return server;
}

/* Sessions */

static void close_passed_descriptors(struct message *message)
{
    struct msghdr header = {.msg_control = message->control, .msg_controllen = message->control_length};
    for (struct cmsghdr *part = CMSG_FIRSTHDR(&header); part; part = CMSG_NXTHDR(&header, part))
        if (part->cmsg_level == SOL_SOCKET && part->cmsg_type == SCM_RIGHTS)
            for (size_t i = 0; CMSG_LEN((i + 1) * sizeof(int)) <= part->cmsg_len; i++)
                close(((int *)CMSG_DATA(part))[i]);
    message->control_length = 0;
}

static void drop_unsent(struct side *side)
{
    if (side->unsent)
        close_passed_descriptors(side->unsent);
    free(side->unsent);
    side->unsent = NULL;
}

static int compare_clients(const void *first, const void *second)
{
    const struct session *a = first, *b = second;
    if (a->listener != b->listener)
        return a->listener->watch.fd - b->listener->watch.fd;
    return memcmp(&a->address, &b->address, sizeof a->address);
}

static void close_side(struct side *side)
{
    drop_unsent(side);
    wait_for(&side->watch, 0);
    close(side->watch.fd);
}

static void close_session(struct session *session)
{
    if (options.listen == UDP)
        tdelete(session, &udp_sessions, compare_clients);
    if (session->deadline)
        TAILQ_REMOVE(&expiring, session, link);
    close_side(&session->client);
    close_side(&session->server);
    free(session);
    session_count--;
}

static void expire_after(struct session *session, int milliseconds)
{
    if (session->deadline)
        TAILQ_REMOVE(&expiring, session, link);
    session->deadline = now_ms() + milliseconds;
    TAILQ_INSERT_TAIL(&expiring, session, link);
}

/* Returns a session between two sockets, or NULL if `server` is -1. It owns both in either case. */
static struct session *open_session(struct listener *listener, int client, int server,
                                    void (*ready)(struct watch *, uint32_t))
{
    struct session *session = server >= 0 ? calloc(1, sizeof *session) : NULL;
    if (!session) {
        close(server);
        close(client);
        return NULL;
    }
    session->client = (struct side){.watch = {.fd = client, .ready = ready}, .session = session};
    session->server = (struct side){.watch = {.fd = server, .ready = ready}, .session = session};
    session->listener = listener;
    session_count++;
    return session;
}

/* Stream clients */

static struct side *other(struct side *side)
{
    return side == &side->session->client ? &side->session->server : &side->session->client;
}

/* Passes on the end of one direction. The other direction continues. */
static void end(struct side *source)
{
    drop_unsent(source);
    source->ended = true;
    if (options.connect == UDP && source == &source->session->client)
        expire_after(source->session, UDP_LINGER_MS); /* UDP has no end of file. */
    else
        shutdown(other(source)->watch.fd, SHUT_WR);
}

/* Ends a direction whose receiver is gone. A sender that stayed blocked might never read the other direction. */
static void abandon(struct side *source)
{
    end(source);
    source->discarding = true;
}

static void discard_chunk(struct side *source)
{
    ssize_t received = recv(source->watch.fd, buffer, sizeof buffer, 0);
    source->discarding = received > 0 || (received < 0 && errno == EAGAIN);
}

/* Sends as much as the socket accepts, and leaves the rest in the message. Returns false on an error. */
static bool send_some(int target, struct message *message)
{
    struct iovec data = {message->data, message->length};
    struct msghdr header = {.msg_iov = &data, .msg_iovlen = 1};
    header.msg_control = message->control;
    header.msg_controllen = message->control_length;
    ssize_t sent = sendmsg(target, &header, MSG_NOSIGNAL);
    if (sent < 0)
        return errno == EAGAIN;
    close_passed_descriptors(message);
    message->data += sent;
    message->length -= sent;
    return true;
}

/* Keeps a copy of a message until the other side accepts it. Nothing more is read from `source` meanwhile. */
static bool hold(struct side *source, const struct message *message)
{
    if (!(source->unsent = malloc(sizeof *message + message->length)))
        return false;
    *source->unsent = *message;
    source->unsent->data = memcpy(source->unsent + 1, message->data, message->length);
    return true;
}

static void send_unsent(struct side *source)
{
    if (!send_some(other(source)->watch.fd, source->unsent))
        abandon(source);
    else if (!source->unsent->length)
        drop_unsent(source);
}

static void relay_chunk(struct side *source)
{
    struct message message = {.data = buffer};
    bool to_datagram = options.connect == UDP && source == &source->session->client;
    struct iovec data = {buffer, to_datagram ? MAX_UDP_PAYLOAD : sizeof buffer};
    struct msghdr header = {.msg_iov = &data, .msg_iovlen = 1};
    if (options.listen == UNIX && options.connect == UNIX) {
        header.msg_control = message.control;
        header.msg_controllen = sizeof message.control;
    }
    ssize_t received = recvmsg(source->watch.fd, &header, 0);
    if (received <= 0) {
        if (!received || errno != EAGAIN)
            end(source);
        return;
    }
    message.length = received;
    message.control_length = header.msg_controllen;
    if (!send_some(other(source)->watch.fd, &message) || (message.length && !hold(source, &message))) {
        close_passed_descriptors(&message);
        abandon(source);
    }
}

static bool wait_for_next_step(struct side *side)
{
    bool reads = side->ended ? side->discarding : !side->unsent;
    return wait_for(&side->watch, (reads ? EPOLLIN : 0) | (other(side)->unsent ? EPOLLOUT : 0));
}

static void stream_ready(struct watch *watch, uint32_t events)
{
    struct side *side = (struct side *)watch;
    struct session *session = side->session;
    bool failed = session->connecting && events & EPOLLERR;
    session->connecting = false;
    if (!failed && other(side)->unsent && events & ~EPOLLIN)
        send_unsent(other(side));
    if (!failed && watch->events & EPOLLIN && events & ~EPOLLOUT)
        side->ended ? discard_chunk(side) : relay_chunk(side);
    bool finished = session->server.ended && (session->client.ended || options.connect == UDP);
    if (failed || finished || !wait_for_next_step(side) || !wait_for_next_step(other(side)))
        close_session(session);
}

struct address_text {
    char buffer[INET6_ADDRSTRLEN], port[6], *host;
};

static bool describe(int client, typeof(getsockname) *get_address, struct address_text *text)
{
    struct sockaddr_storage storage;
    struct sockaddr *address = (struct sockaddr *)&storage;
    socklen_t length = sizeof storage;
    if (get_address(client, address, &length))
        return false;
    struct sockaddr_in6 *ipv6 = address->sa_family == AF_INET6 ? (struct sockaddr_in6 *)address : NULL;
    if (ipv6)
        ipv6->sin6_scope_id = 0;
    /* A dual-stack socket reports IPv4 connections with IPv4-mapped addresses. */
    text->host = text->buffer + (ipv6 && IN6_IS_ADDR_V4MAPPED(&ipv6->sin6_addr) ? strlen("::ffff:") : 0);
    return !getnameinfo(address, length, text->buffer, sizeof text->buffer, text->port, sizeof text->port,
                        NI_NUMERICHOST | NI_NUMERICSERV);
}

static bool hold_proxy_header(struct side *client)
{
    struct message header = {.data = buffer};
    struct address_text peer, local;
    if (options.listen != TCP)
        header.length = snprintf(buffer, sizeof buffer, "PROXY UNKNOWN\r\n");
    else if (describe(client->watch.fd, getpeername, &peer) && describe(client->watch.fd, getsockname, &local))
        header.length = snprintf(buffer, sizeof buffer, "PROXY %s %s %s %s %s\r\n",
                                 strchr(peer.host, ':') ? "TCP6" : "TCP4", peer.host, local.host, peer.port, local.port);
    return header.length && hold(client, &header);
}

static void pause_listener(struct listener *listener)
{
    wait_for(&listener->watch, 0);
    listener->next_paused = paused;
    paused = listener;
}

/*
 * A Unix socket with a full backlog refuses a non-blocking connect, and no event says when it has room. The client then
 * waits for another attempt, and later clients wait in the listener's own backlog.
 */
static void connect_client(struct listener *listener, int client)
{
    errno = 0;
    int server = connect_to_target(listener), on = 1;
    if (server < 0 && errno == EAGAIN) {
        listener->waiting_client = client;
        listener->retry_ms += listener->retry_ms < ACCEPT_RETRY_MS;
        resume_time = now_ms() + listener->retry_ms;
        pause_listener(listener);
        return;
    }
    listener->waiting_client = -1;
    listener->retry_ms = 0;
    struct session *session = open_session(listener, client, server, stream_ready);
    if (!session)
        return;
    /* The peers have already decided when to send. This fails harmlessly for other protocols. */
    setsockopt(client, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    setsockopt(session->server.watch.fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    session->connecting = true;
    if ((options.proxy_protocol && !hold_proxy_header(&session->client)) || !wait_for(&session->server.watch, EPOLLOUT))
        close_session(session);
}

static void accept_client(struct watch *watch, uint32_t events)
{
    struct listener *listener = (struct listener *)watch;
    if (session_count >= options.max_sessions) {
        pause_listener(listener);
        return;
    }
    int client = accept4(watch->fd, NULL, NULL, SOCK_NONBLOCK);
    if (client >= 0) {
        connect_client(listener, client);
    } else if (errno != EAGAIN && errno != ECONNABORTED) { /* Out of descriptors or memory. */
        resume_time = now_ms() + ACCEPT_RETRY_MS;
        pause_listener(listener);
    }
}

/* UDP clients. Each has its own socket to the target, which routes the replies. What cannot be sent is dropped. */

static void relay_reply(struct watch *watch, uint32_t events)
{
    struct session *session = ((struct side *)watch)->session;
    ssize_t length = recv(watch->fd, buffer, sizeof buffer, 0);
    if (length < 0) /* Nothing is listening now, but a later datagram may succeed. */
        return;
    sendto(session->listener->watch.fd, buffer, length, 0, (struct sockaddr *)&session->address,
           session->address_length);
    expire_after(session, UDP_IDLE_MS);
}

static struct session *session_of(const struct session *key)
{
    struct session **known = tfind(key, &udp_sessions, compare_clients);
    if (known)
        return *known;
    if (session_count >= MAX_UDP_SESSIONS || session_count >= 2 * options.max_sessions) /* One descriptor each. */
        close_session(TAILQ_FIRST(&expiring));
    struct session *session = open_session(key->listener, -1, connect_to_target(key->listener), relay_reply);
    if (!session)
        return NULL;
    session->address = key->address;
    session->address_length = key->address_length;
    if (tsearch(session, &udp_sessions, compare_clients) && wait_for(&session->server.watch, EPOLLIN))
        return session;
    close_session(session);
    return NULL;
}

static void relay_datagram(struct watch *watch, uint32_t events)
{
    struct session key = {.listener = (struct listener *)watch, .address_length = sizeof key.address};
    ssize_t length = recvfrom(watch->fd, buffer, sizeof buffer, 0, (struct sockaddr *)&key.address, &key.address_length);
    struct session *session = length < 0 ? NULL : session_of(&key);
    if (session) {
        send(session->server.watch.fd, buffer, length, 0);
        expire_after(session, UDP_IDLE_MS);
    }
}

/* The event loop */

/* Closes expired sessions and resumes listeners. Returns the milliseconds until that is due again, or -1. */
static int run_timers(void)
{
    int64_t now = now_ms();
    while (!TAILQ_EMPTY(&expiring) && TAILQ_FIRST(&expiring)->deadline <= now)
        close_session(TAILQ_FIRST(&expiring));
    while (paused && session_count < options.max_sessions) {
        if (now < resume_time)
            return resume_time - now;
        struct listener *listener = paused;
        if (!wait_for(&listener->watch, EPOLLIN)) {
            resume_time = now + ACCEPT_RETRY_MS;
            continue;
        }
        paused = listener->next_paused;
        if (listener->waiting_client >= 0)
            connect_client(listener, listener->waiting_client);
    }
    return TAILQ_EMPTY(&expiring) ? -1 : TAILQ_FIRST(&expiring)->deadline - now;
}

static _Noreturn void run(void)
{
    /* One event at a time, because a handler may free what a second event refers to. epoll rotates the ready ones. */
    for (struct epoll_event event;;)
        if (epoll_wait(epoll, &event, 1, run_timers()) == 1) {
            struct watch *watch = event.data.ptr;
            watch->ready(watch, event.events);
        }
}

/* Starting */

static void quit(struct watch *watch, uint32_t events)
{
    exit(0);
}

static void quit_after(int pidfd)
{
    struct watch *watch = calloc(1, sizeof *watch);
    require(watch, "allocate memory");
    *watch = (struct watch){.fd = pidfd, .ready = quit};
    require(wait_for(watch, EPOLLIN), "watch a process");
}

static enum protocol parse_protocol(const char *name)
{
    return !strcmp(name, "tcp") ? TCP : !strcmp(name, "udp") ? UDP : UNIX;
}

static void add_uid_range(const char *text)
{
    size_t i = options.uid_range_count++;
    require(i < MAX_UID_RANGES &&
                sscanf(text, "%lu:%lu", &options.uid_ranges[i].first, &options.uid_ranges[i].count) == 2,
            "parse a range of user IDs");
}

static void parse_options(int argc, char **argv)
{
    static const struct option known[] = {
        {"status", required_argument, NULL, 's'},      {"listen", required_argument, NULL, 'l'},
        {"connect", required_argument, NULL, 'c'},     {"target", required_argument, NULL, 't'},
        {"sessions", required_argument, NULL, 'n'},    {"user", required_argument, NULL, 'u'},
        {"until", required_argument, NULL, 'w'},       {"proxy-protocol", no_argument, NULL, 'x'},
        {"root", required_argument, NULL, 'r'},        {"owners", required_argument, NULL, 'o'},
        {"pools", required_argument, NULL, 'p'},       {"socket-directory", required_argument, NULL, 'd'},
        {"socket-name", required_argument, NULL, 'f'}, {"own-address", no_argument, NULL, 'a'},
        {0},
    };
    int user_fields = 0;
    for (int option; (option = getopt_long(argc, argv, "", known, NULL)) != -1;)
        switch (option) {
        case 's': options.status = atoi(optarg); break;
        case 'l': options.listen = parse_protocol(optarg); break;
        case 'c': options.connect = parse_protocol(optarg); break;
        case 't': options.target = optarg; break;
        case 'n': options.max_sessions = atoi(optarg); break;
        case 'u': user_fields = sscanf(optarg, "%lu:%lu:%lu", &options.uid, &options.gid, &options.capabilities); break;
        case 'w': quit_after(atoi(optarg)); break;
        case 'x': options.proxy_protocol = true; break;
        case 'a': options.own_address = true; break;
        case 'r': options.root = atoi(optarg); break;
        case 'o': add_uid_range(optarg); break;
        case 'p': options.pools = optarg; break;
        case 'd': options.socket_directory = atoi(optarg); break;
        case 'f': options.socket_name = optarg; break;
        default: exit(2);
        }
    errno = EINVAL;
    require(options.target && options.max_sessions && user_fields == 3, "start without --target, --sessions and --user");
}

static void read_listeners(void)
{
    struct listener next = {.watch.ready = options.listen == UDP ? relay_datagram : accept_client, .waiting_client = -1};
    while (scanf("%d %5s", &next.watch.fd, next.target_port) == 2) {
        struct listener *listener = malloc(sizeof next);
        require(listener, "allocate memory");
        *listener = next;
        require(wait_for(&listener->watch, EPOLLIN), "watch a listening socket");
    }
}

static void detach_standard_streams(void)
{
    int nothing = open("/dev/null", O_RDWR);
    for (int fd = STDIN_FILENO; fd <= STDERR_FILENO; fd++)
        require(dup2(nothing, fd) == fd, "open /dev/null");
    close(nothing);
}

/* Returns only in a child. The parent keeps its privileges, to remove the listening socket's file in the end. */
static void fork_socket_cleanup(void)
{
    sigset_t signals, before;
    sigemptyset(&signals);
    sigaddset(&signals, SIGTERM);
    sigaddset(&signals, SIGCHLD);
    sigprocmask(SIG_BLOCK, &signals, &before);
    sigaction(SIGCHLD, &(struct sigaction){.sa_handler = SIG_DFL, .sa_flags = SA_NOCLDSTOP}, NULL);
    pid_t child = fork();
    require(child >= 0, "fork");
    if (!child) {
        sigprocmask(SIG_SETMASK, &before, NULL);
        close(options.socket_directory);
        return;
    }
    close(options.status);
    while (sigwaitinfo(&signals, NULL) < 0)
        continue;
    kill(child, SIGKILL);
    waitpid(child, NULL, 0);
    unlinkat(options.socket_directory, options.socket_name, 0);
    exit(0);
}

/* Not done before the exec, which would let other processes of the same user trace this one. */
static void drop_privileges(void)
{
    struct __user_cap_header_struct header = {.version = _LINUX_CAPABILITY_VERSION_3};
    struct __user_cap_data_struct kept[2] = {{.effective = options.capabilities, .permitted = options.capabilities}};
    require(!setgroups(0, NULL) && !setresgid(options.gid, options.gid, options.gid) &&
                !setresuid(options.uid, options.uid, options.uid) && !syscall(SYS_capset, &header, kept) &&
                !prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0),
            "drop privileges");
}

int main(int argc, char **argv)
{
    require((epoll = epoll_create1(0)) >= 0, "create an epoll instance");
    parse_options(argc, argv);
    read_listeners();
    detach_standard_streams();
    if (options.socket_name)
        fork_socket_cleanup();
    drop_privileges();
    dprintf(options.status, "ready");
    close(options.status);
    run();
}
