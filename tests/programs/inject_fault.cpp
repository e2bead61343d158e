// A library for LD_PRELOAD that fails one system call of a process, or kills the process just before it.
//
//     INJECT_FAULT="store fsync 3 5"  the third fsync() on a file of the store fails with errno 5
//     INJECT_FAULT="store fsync 3 0"  the process gets SIGKILL instead
//     INJECT_FAULT="store fsync 3 -1" the process gets SIGSTOP instead
//     INJECT_FAULT="store fsync 3 5 on" the third one and all later ones fail, as on a full disk
//     INJECT_FAULT=trace              each call prints "call: store fsync" to stderr
//
// A call is of one of four kinds: `store` (the folder run/members, or a connection to the port
// INJECT_ETCD_PORT), `checkpoint` (the rest of the folder run), `memory` (shared memory) and `socket`.
//
// The injection of strace does not fit: it counts for each thread, cannot tell a socket from a checkpoint,
// counts every turn of a polling loop, and fakes ECONNRESET without telling the other end.
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <cerrno>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <sstream>
#include <string>
#include <string_view>

namespace {

using Kind = std::string_view;  ///< empty for calls that are left alone

struct Fault {
  std::string text;
  std::string kind;
  std::string call;
  int number = 0;  ///< from 1
  int error = 0;
  std::string lasts;
  int etcd_port = 0;
};

const Fault& fault() {
  // It is never destroyed, since threads make calls during exit().
  static const Fault* const parsed = [] {
    auto* const result = new Fault;
    if (const char* const text = std::getenv("INJECT_FAULT")) result->text = text;
    std::istringstream(result->text) >> result->kind >> result->call >> result->number >> result->error >>
        result->lasts;
    if (const char* const text = std::getenv("INJECT_ETCD_PORT")) result->etcd_port = std::atoi(text);
    return result;
  }();
  return *parsed;
}

void print(const std::string& line) {
  syscall(SYS_write, STDERR_FILENO, line.data(), line.size());
}

/// Counts a call. Returns true and sets errno if it must fail.
bool fails(Kind kind, std::string_view call) {
  static std::atomic<int> count = 0;
  if (kind.empty()) return false;
  if (fault().kind == "trace")
    print(std::string("call: ").append(kind).append(" ").append(call).append("\n"));
  if (kind != fault().kind || call != fault().call) return false;
  const int number = ++count;
  if (fault().lasts == "on" ? number < fault().number : number != fault().number) return false;
  print("injected in " + std::to_string(getpid()) + ": " + fault().text + "\n");
  if (fault().error == 0) kill(getpid(), SIGKILL);
  if (fault().error < 0) kill(getpid(), SIGSTOP);
  errno = fault().error;
  return true;
}

Kind kind_of(const char* path) {
  std::array<char, 4096> folder{};
  const std::string run = std::string(getcwd(folder.data(), folder.size()) ? folder.data() : "") + "/run";
  const std::string_view name = path;
  for (const std::string& start : {run, std::string("run")}) {
    if (name.starts_with(start)) return name.starts_with(start + "/members") ? "store" : "checkpoint";
  }
  // Ranks open the shared memory of each other by /proc/PID/fd/NUMBER.
  const bool is_descriptor = name.starts_with("/proc/") && name.find("/fd/") != std::string_view::npos;
  return is_descriptor || name.starts_with("/memfd:") ? "memory" : "";
}

Kind kind_of(int descriptor) {
  const int error = errno;  // it may be that of the real call
  std::array<char, 4096> target{};
  const std::string link = "/proc/self/fd/" + std::to_string(descriptor);
  const bool is_open = readlink(link.c_str(), target.data(), target.size() - 1) > 0;
  errno = error;
  return is_open ? kind_of(target.data()) : "";
}

Kind kind_of(const sockaddr* peer) {
  const bool is_etcd = peer->sa_family == AF_INET &&
                       ntohs(reinterpret_cast<const sockaddr_in*>(peer)->sin_port) == fault().etcd_port;
  return is_etcd ? "store" : "socket";
}

Kind kind_of_connection(int socket) {
  sockaddr_storage peer{};
  socklen_t size = sizeof peer;
  syscall(SYS_getpeername, socket, &peer, &size);
  return kind_of(reinterpret_cast<const sockaddr*>(&peer));
}

/// Whether a call that receives would return EAGAIN. Those are not counted, since their number is a matter
/// of timing.
bool is_idle(int socket) {
  pollfd readable{socket, POLLIN, 0};
  timespec no_time{};
  return (fcntl(socket, F_GETFL) & O_NONBLOCK) != 0 &&
         syscall(SYS_ppoll, &readable, 1, &no_time, nullptr, 0) == 0;
}

/// Like fails(), but with ECONNRESET the connection really ends, so that the peer notices it too.
bool transfer_fails(int socket, std::string_view call) {
  if (!fails(kind_of_connection(socket), call)) return false;
  if (errno != ECONNRESET) return true;
  const sockaddr nowhere{.sa_family = AF_UNSPEC, .sa_data = {}};  // makes TCP send a reset
  if (syscall(SYS_connect, socket, &nowhere, sizeof nowhere) != 0) shutdown(socket, SHUT_RDWR);
  errno = ECONNRESET;
  return true;
}

/// Fails a wait that has found an event. Events are level-triggered, so none is lost.
int after_wait(int events, int first_watched, std::string_view call) {
  return events > 0 && fails(kind_of_connection(first_watched), call) ? -1 : events;
}

/// Closes a file. Only one that was written can report an error then, as on NFS, and it is closed anyway.
int close_file(int descriptor, int (*real)(int)) {
  const Kind kind = (fcntl(descriptor, F_GETFL) & O_ACCMODE) == O_WRONLY ? kind_of(descriptor) : "";
  const int result = real(descriptor);
  return fails(kind, "close") ? -1 : result;
}

/// Reads an entry. For a small folder, libc makes a system call only at the start and at the end.
dirent* read_folder(DIR* folder, dirent* (*real)(DIR*)) {
  const bool is_first = telldir(folder) == 0;
  dirent* const entry = real(folder);
  return (is_first || entry == nullptr) && fails(kind_of(dirfd(folder)), "readdir") ? nullptr : entry;
}

}  // namespace

/// Replaces a function of libc. The expression can use `real`, which is the original, and `call`, its name.
/// The replacement has the name only as a symbol, so that it need not match the declaration of libc.
#define REPLACE(name, Result, parameters, expression)                                              \
  [[gnu::visibility("default")]] Result replaced_##name parameters __asm__(#name);                 \
  Result replaced_##name parameters {                                                              \
    constexpr const char* call = #name;                                                            \
    static const auto real = reinterpret_cast<decltype(&replaced_##name)>(dlsym(RTLD_NEXT, call)); \
    return expression;                                                                             \
  }

// clang-format off
REPLACE(socket, int, (int domain, int type, int protocol), fails("socket", call) ? -1 : real(domain, type, protocol))
REPLACE(bind, int, (int fd, const sockaddr* to, socklen_t size), fails("socket", call) ? -1 : real(fd, to, size))
REPLACE(listen, int, (int fd, int backlog), fails("socket", call) ? -1 : real(fd, backlog))
REPLACE(connect, int, (int fd, const sockaddr* to, socklen_t size), fails(kind_of(to), call) ? -1 : real(fd, to, size))
REPLACE(accept4, int, (int fd, void* from, void* size, int flags), !is_idle(fd) && fails("socket", call) ? -1 : real(fd, from, size, flags))
REPLACE(getsockname, int, (int fd, void* name, void* size), fails("socket", call) ? -1 : real(fd, name, size))
REPLACE(getpeername, int, (int fd, void* name, void* size), fails("socket", call) ? -1 : real(fd, name, size))
REPLACE(send, ssize_t, (int fd, const void* data, size_t size, int flags), transfer_fails(fd, call) ? -1 : real(fd, data, size, flags))
REPLACE(sendmsg, ssize_t, (int fd, const void* message, int flags), transfer_fails(fd, call) ? -1 : real(fd, message, flags))
REPLACE(recv, ssize_t, (int fd, void* data, size_t size, int flags), !is_idle(fd) && transfer_fails(fd, call) ? -1 : real(fd, data, size, flags))
REPLACE(recvmsg, ssize_t, (int fd, void* message, int flags), transfer_fails(fd, call) ? -1 : real(fd, message, flags))
REPLACE(eventfd, int, (unsigned value, int flags), fails("socket", call) ? -1 : real(value, flags))
REPLACE(epoll_create1, int, (int flags), fails("socket", call) ? -1 : real(flags))
REPLACE(epoll_ctl, int, (int fd, int action, int watched, void* event), action == EPOLL_CTL_ADD && fails("socket", call) ? -1 : real(fd, action, watched, event))
REPLACE(epoll_wait, int, (int fd, void* events, int size, int limit), after_wait(real(fd, events, size, limit), fd, call))
REPLACE(poll, int, (pollfd* watched, nfds_t size, int limit), after_wait(real(watched, size, limit), size > 0 ? watched->fd : -1, call))
REPLACE(ppoll, int, (pollfd* watched, nfds_t size, const void* limit, const void* mask), after_wait(real(watched, size, limit, mask), size > 0 ? watched->fd : -1, call))

REPLACE(memfd_create, int, (const char* name, unsigned flags), fails("memory", call) ? -1 : real(name, flags))
REPLACE(ftruncate, int, (int fd, off_t size), fails(kind_of(fd), call) ? -1 : real(fd, size))
REPLACE(posix_fallocate, int, (int fd, off_t at, off_t size), fails(kind_of(fd), call) ? errno : real(fd, at, size))
REPLACE(mmap, void*, (void* to, size_t size, int access, int flags, int fd, off_t at), fd >= 0 && fails(kind_of(fd), call) ? MAP_FAILED : real(to, size, access, flags, fd, at))
REPLACE(madvise, int, (void* at, size_t size, int advice), fails("memory", call) ? -1 : real(at, size, advice))
REPLACE(pread, ssize_t, (int fd, void* data, size_t size, off_t at), fails(kind_of(fd), call) ? -1 : real(fd, data, size, at))
REPLACE(pwrite, ssize_t, (int fd, const void* data, size_t size, off_t at), fails(kind_of(fd), call) ? -1 : real(fd, data, size, at))

// The mode of open() is a variadic argument. Linux passes it like a named one on all its 64-bit platforms.
REPLACE(open, int, (const char* path, int flags, mode_t mode), fails(kind_of(path), call) ? -1 : real(path, flags, mode))
REPLACE(openat, int, (int fd, const char* path, int flags, mode_t mode), fails(kind_of(path), call) ? -1 : real(fd, path, flags, mode))
REPLACE(fopen64, FILE*, (const char* path, const char* mode), fails(kind_of(path), call) ? nullptr : real(path, mode))
REPLACE(read, ssize_t, (int fd, void* data, size_t size), fails(kind_of(fd), call) ? -1 : real(fd, data, size))
REPLACE(write, ssize_t, (int fd, const void* data, size_t size), fails(kind_of(fd), call) ? -1 : real(fd, data, size))
REPLACE(fsync, int, (int fd), fails(kind_of(fd), call) ? -1 : real(fd))
REPLACE(close, int, (int fd), close_file(fd, real))
REPLACE(fallocate, int, (int fd, int mode, off_t at, off_t size), fails(kind_of(fd), call) ? -1 : real(fd, mode, at, size))
REPLACE(flock, int, (int fd, int action), fails(kind_of(fd), call) ? -1 : real(fd, action))
REPLACE(fstat, int, (int fd, void* status), fails(kind_of(fd), call) ? -1 : real(fd, status))
REPLACE(stat, int, (const char* path, void* status), fails(kind_of(path), call) ? -1 : real(path, status))
REPLACE(lstat, int, (const char* path, void* status), fails(kind_of(path), call) ? -1 : real(path, status))
REPLACE(access, int, (const char* path, int mode), fails(kind_of(path), call) ? -1 : real(path, mode))
REPLACE(truncate, int, (const char* path, off_t size), fails(kind_of(path), call) ? -1 : real(path, size))
REPLACE(mkdir, int, (const char* path, mode_t mode), fails(kind_of(path), call) ? -1 : real(path, mode))
REPLACE(readdir, dirent*, (DIR* folder), read_folder(folder, real))
REPLACE(rename, int, (const char* from, const char* to), fails(kind_of(to), call) ? -1 : real(from, to))
REPLACE(link, int, (const char* from, const char* to), fails(kind_of(to), call) ? -1 : real(from, to))
REPLACE(unlink, int, (const char* path), fails(kind_of(path), call) ? -1 : real(path))
REPLACE(remove, int, (const char* path), fails(kind_of(path), call) ? -1 : real(path))
// clang-format on
