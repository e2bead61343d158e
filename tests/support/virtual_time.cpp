// Every simulated thread is a real thread that sleeps for its whole life. The main thread runs its code, on
// its stack and with its thread-local storage. A switch therefore needs no help from the kernel's scheduler,
// which would be slow on a busy machine.
//
// The second half of this file defines functions of libc. The dynamic linker prefers the definitions of a
// program, so they also receive the calls of libstdc++. If tutti begins to use another function that blocks
// or reads a clock, add it there.
#undef _FORTIFY_SOURCE  // it would give some of those functions inline definitions
#include "support/virtual_time.hpp"

#include <cstdlib>

#if !defined(TUTTI_NO_VIRTUAL_TIME) && !(defined(__GLIBC__) && (defined(__x86_64__) || defined(__aarch64__)))
#define TUTTI_NO_VIRTUAL_TIME "it needs glibc on x86-64 or AArch64"
#endif

#ifdef TUTTI_NO_VIRTUAL_TIME

namespace tutti::virtual_time {

std::string why_unavailable() {
  return TUTTI_NO_VIRTUAL_TIME;
}

bool is_active() {
  return false;
}

bool has_killed() {
  return false;
}

void start(const Options& /*options*/) {
  std::abort();
}

Seconds elapsed() {
  std::abort();
}

std::uint64_t schedule_hash() {
  std::abort();
}

void exempt_from_stalls() {
  std::abort();
}

void become_process(int /*process*/) {
  std::abort();
}

void freeze(int /*process*/, Seconds /*duration*/) {
  std::abort();
}

void kill(int /*process*/) {
  std::abort();
}

}  // namespace tutti::virtual_time

#else

#include <dlfcn.h>
#include <execinfo.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <link.h>
#include <linux/futex.h>
#include <linux/sockios.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <sys/ioctl.h>
#include <sys/random.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cerrno>
#include <climits>
#include <condition_variable>
#include <csignal>
#include <cstdarg>
#include <cstdio>
#include <cstring>
#include <future>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <thread>
#include <utility>
#include <vector>

#include "base/random.hpp"
#include "support/fiber_context.hpp"

/// The definition of a function in libc, or in a sanitizer. An old `version` must not be found by accident,
/// as happens with dlsym() before glibc 2.36.
#define REAL_VERSION(name, version)                                                          \
  ([] {                                                                                      \
    static std::atomic<void*> found = nullptr;                                               \
    if (found.load(std::memory_order_relaxed) == nullptr) found = find_real(#name, version); \
    return reinterpret_cast<decltype(&::name)>(found.load(std::memory_order_relaxed));       \
  }())
#define REAL(name) REAL_VERSION(name, nullptr)

// LeakSanitizer defines these functions. Without it, their addresses are null.
// NOLINTBEGIN(bugprone-reserved-identifier, readability-identifier-naming)
extern "C" [[gnu::weak]] void __lsan_register_root_region(const void* begin, std::size_t bytes);
extern "C" [[gnu::weak]] void __lsan_unregister_root_region(const void* begin, std::size_t bytes);

// NOLINTEND(bugprone-reserved-identifier, readability-identifier-naming)

namespace tutti::virtual_time {
namespace {

void* find_real(const char* name, const char* version) {
  void* const found = version != nullptr ? dlvsym(RTLD_NEXT, name, version) : nullptr;
  return found != nullptr ? found : dlsym(RTLD_NEXT, name);
}

// ---- Time

using Time = std::int64_t;  ///< nanoseconds on the monotonic clock

constexpr Time microsecond = 1000;
constexpr Time millisecond = 1000 * microsecond;
constexpr Time second = 1000 * millisecond;
constexpr Time never = INT64_MAX / 2;
constexpr Time start_time = 1000 * second;
constexpr Time longest_wakeup = 10 * microsecond;
constexpr Time time_of_a_call = 50;  // so that a loop that only reads the clock ends

Time time_of(Seconds time) {
  return static_cast<Time>(time.count() * second);
}

Time time_of(const timespec& time) {
  return time.tv_sec >= never / second ? never : time.tv_sec * second + time.tv_nsec;
}

/// How far a clock is ahead of the monotonic one.
Time offset_of(clockid_t clock) {
  return clock == CLOCK_REALTIME ? 1'700'000'000 * second : 0;
}

// ---- Threads

void* thread_pointer() {
  void* pointer = nullptr;
#if defined(__x86_64__)
  asm volatile("rdfsbase %0" : "=r"(pointer));
#else
  asm volatile("mrs %0, tpidr_el0" : "=r"(pointer));
#endif
  return pointer;
}

/// Selects the thread-local storage of another thread.
void set_thread_pointer(void* pointer) {
#if defined(__x86_64__)
  asm volatile("wrfsbase %0" : : "r"(pointer) : "memory");
#else
  asm volatile("msr tpidr_el0, %0" : : "r"(pointer) : "memory");
#endif
}

/// An event between two real threads. Unlike a semaphore, it touches no thread-local storage while it waits.
class Latch {
 public:
  void open() {
    is_open_ = 1;
    REAL(syscall)(SYS_futex, &is_open_, FUTEX_WAKE_PRIVATE, 1);
  }

  void wait() {
    while (is_open_ == 0) REAL(syscall)(SYS_futex, &is_open_, FUTEX_WAIT_PRIVATE, 0, nullptr);
  }

 private:
  std::atomic<int> is_open_ = 0;
};

constexpr std::size_t stack_bytes = 1 << 20;  // a stack may grow beyond that, like that of any thread

struct Process {
  Time frozen_until = 0;
};

struct Thread {
  std::uint64_t number = 0;
  Process* process = nullptr;
  void* (*body)(void*) = nullptr;
  void* value = nullptr;  ///< the argument of `body`, and later its result
  bool has_ended = false;
  bool may_stall = true;

  Time due = 0;                   ///< when it runs next, unless its process is frozen
  const void* awaited = nullptr;  ///< see Simulator::block()
  std::span<pollfd> polled = {};
  std::vector<const void*> locks = {};  ///< those that it holds
  /// A lock that another simulated process waits for. Real processes would not share it, so this thread runs
  /// until it has released the lock, even if it is frozen or dead.
  const void* must_release = nullptr;

  void* storage = nullptr;  ///< see thread_pointer()
  std::byte* stack_top = nullptr;
  simt::Context context = {};
  Latch is_parked = {};
  Latch may_exit = {};

  Time next_turn() const { return must_release != nullptr ? due : std::max(due, process->frozen_until); }

  bool holds(const void* lock) const { return std::ranges::find(locks, lock) != locks.end(); }
};

/// The thread whose code is running. It is null in real time.
[[gnu::tls_model("initial-exec")]] thread_local Thread* self = nullptr;

[[gnu::noinline]] void switch_to(Thread& next) {
  Thread& own = *self;
  if (&own == &next) return;
  set_thread_pointer(next.storage);
  own.context.switch_to(next.context);
}

/// Prints the functions of the program on the caller's stack, without the three innermost ones.
[[gnu::noinline]] void print_stack() {
  std::array<void*, 32> frames{};
  const auto count = static_cast<std::size_t>(backtrace(frames.data(), frames.size()));
  Dl_info program{};
  dladdr(reinterpret_cast<void*>(&print_stack), &program);
  const auto& header = *static_cast<const ElfW(Ehdr)*>(program.dli_fbase);
  const auto base = header.e_type == ET_DYN ? reinterpret_cast<std::uintptr_t>(&header) : 0;
  std::string addresses;
  for (void* const frame : std::span(frames).first(count).subspan(std::min<std::size_t>(count, 3))) {
    Dl_info object{};
    if (dladdr(frame, &object) != 0 && object.dli_fbase == program.dli_fbase)
      addresses += fmt::format(" {:#x}", reinterpret_cast<std::uintptr_t>(frame) - base - 1);
  }
  const std::string command =
      fmt::format("addr2line -Cfpe /proc/{}/exe{} | sed 's/^/  /; s/ at [^ ]*?$//' | cut -c1-160 >&2",
                  getpid(), addresses);
  if (REAL(system)(command.c_str()) != 0) fmt::print(stderr, " {}\n", addresses);
}

// ---- The scheduler

class Simulator {
 public:
  Simulator() {
    main_thread_.process = &processes[0];
    main_thread_.storage = thread_pointer();
    dl_iterate_phdr(&Simulator::note_code_of, this);
    open_echo_socket();
  }

  void start(const Options& options) {
    if (threads_.size() > 1) fail("virtual time cannot start anew while other threads are running");
    options_ = options;
    random_ = base::Random(options.seed);
    tokens = base::Random(options.seed, 1);
    now = last_poll_ = last_echo_ = start_time;
    schedule_hash = created_ = 0;
    main_thread_.may_stall = true;
    self = &main_thread_;
  }

  [[noreturn]] static void fail(std::string_view text) {
    fmt::print(stderr, "{}\n", text);
    std::abort();
  }

  /// Whether this address is in the program, or in a library that it is linked with. Libraries that are
  /// loaded later, such as the CUDA driver and the modules for name lookup, wait for the real world. So
  /// does the runtime of AddressSanitizer.
  bool simulates(const void* code) const {
    const auto address = reinterpret_cast<std::uintptr_t>(code);
    return std::ranges::any_of(
        code_, [&](const auto& range) { return range.first <= address && address < range.second; });
  }

  Time after(const timespec* timeout) const {
    return timeout != nullptr ? std::min(never, now + time_of(*timeout)) : never;
  }

  /// Lets other threads run until the deadline, until wake() is called with `address`, or until one of
  /// `polled` has an event. Returns false if wake() has not been called.
  bool block(Time deadline, const void* address = nullptr, std::span<pollfd> polled = {}) {
    const int error = errno;
    Thread& own = *self;
    own.due = std::max(now, deadline) + wakeup_time(own);
    own.awaited = address;
    own.polled = polled;
    run_next_thread();
    own.polled = {};
    errno = error;
    return std::exchange(own.awaited, nullptr) == nullptr;
  }

  int wake(const void* address, int most = INT_MAX) {
    int count = 0;
    for (Thread* const thread : threads_) {
      if (thread->awaited != address || count == most) continue;
      make_ready(*thread);
      ++count;
    }
    return count;
  }

  void maybe_preempt() {
    now += time_of_a_call;
    if (options_.preempts && threads_.size() > 1 && random_.below(32) == 0) block(now);
  }

  int create(pthread_t* handle, const pthread_attr_t* attributes, void* (*body)(void*), void* argument) {
    std::unique_ptr<Thread> thread(
        new Thread{.number = ++created_, .process = self->process, .body = body, .value = argument});
    if (const int error = REAL(pthread_create)(handle, attributes, park, thread.get())) return error;
    thread->is_parked.wait();
    thread->context.prepare(thread->stack_top - stack_bytes, stack_bytes, run_body, this, 0);
    thread->due = now + wakeup_time(*thread);
    threads_.push_back(thread.get());
    unjoined_[*handle] = std::move(thread);
    return 0;
  }

  int join(pthread_t handle, void** result) {
    const auto entry = unjoined_.extract(handle);
    if (entry) {
      Thread& thread = *entry.mapped();
      while (!thread.has_ended) block(never, &thread);
      thread.may_exit.open();
    }
    return REAL(pthread_join)(handle, result);
  }

  /// Repeats `try_lock` until it returns something other than EBUSY.
  template <class TryLock>
  int acquire(const void* lock, const TryLock& try_lock) {
    int error = 0;
    while ((error = try_lock()) == EBUSY) {
      for (Thread* const thread : threads_) {
        if (thread->holds(lock) && (thread->process != self->process || self->must_release != nullptr))
          thread->must_release = lock;
      }
      block(never, lock);
    }
    if (error == 0) self->locks.push_back(lock);
    return error;
  }

  /// Returns whether the caller was only running to release this lock.
  bool release(const void* lock) {
    if (const auto held = std::ranges::find(self->locks, lock); held != self->locks.end())
      self->locks.erase(held);
    wake(lock);
    return self->must_release == lock && std::exchange(self->must_release, nullptr) != nullptr;
  }

  bool is_held(const void* lock) const {
    return std::ranges::any_of(threads_, [&](const Thread* thread) { return thread->holds(lock); });
  }

  int poll_until(pollfd* descriptors, nfds_t count, Time deadline) {
    now += time_of_a_call;
    for (;; block(deadline, nullptr, {descriptors, count})) {
      const int ready = REAL(poll)(descriptors, count, 0);
      if (ready != 0 || now >= deadline) return ready;
    }
  }

  Time now = start_time;
  std::uint64_t schedule_hash = 0;
  base::Random tokens{0};  ///< for getrandom()
  std::map<int, Process> processes;
  std::map<int, const Process*> socket_owners;
  bool has_killed = false;

 private:
  static int note_code_of(dl_phdr_info* object, std::size_t /*size*/, void* simulator) {
    // The leak check at exit calls sched_yield() until a real thread has finished.
    if (std::strstr(object->dlpi_name, "/libasan.so") != nullptr) return 0;
    for (const ElfW(Phdr) & segment : std::span(object->dlpi_phdr, object->dlpi_phnum)) {
      const std::uintptr_t first = object->dlpi_addr + segment.p_vaddr;
      if (segment.p_type == PT_LOAD && (segment.p_flags & PF_X) != 0)
        static_cast<Simulator*>(simulator)->code_.emplace_back(first, first + segment.p_memsz);
    }
    return 0;
  }

  /// All that the real thread does. Its thread-local destructors run after this, while join() waits.
  static void* park(void* argument) {
    Thread& thread = *static_cast<Thread*>(argument);
    sigset_t all;
    sigfillset(&all);
    REAL(pthread_sigmask)(SIG_BLOCK, &all, nullptr);
    self = &thread;
    thread.storage = thread_pointer();
    thread.stack_top = static_cast<std::byte*>(__builtin_frame_address(0)) - (1 << 14);
    thread.is_parked.open();
    thread.may_exit.wait();
    self = nullptr;
    return thread.value;
  }

  static void run_body(void* argument, std::size_t /*number*/) {
    Simulator& simulator = *static_cast<Simulator*>(argument);
    if (simulator.hangs_) simulator.report_hang();
    // LeakSanitizer searches only the sleeping thread's part of the stack. It would report the variables of
    // a thread that is still running at exit.
    const std::byte* const stack = self->stack_top - stack_bytes;
    if (__lsan_register_root_region != nullptr) __lsan_register_root_region(stack, stack_bytes);
    self->value = self->body(self->value);
    if (__lsan_unregister_root_region != nullptr) __lsan_unregister_root_region(stack, stack_bytes);
    self->has_ended = true;
    std::erase(simulator.threads_, self);
    simulator.wake(self);
    simulator.run_next_thread();
  }

  Time wakeup_time(const Thread& thread) {
    const bool stalls = options_.longest_stall > Seconds(0) && thread.may_stall &&
                        random_.below(options_.wakeups_per_stall) == 0;
    const Time longest = stalls ? time_of(options_.longest_stall) : longest_wakeup;
    return 1 + static_cast<Time>(random_.unit() * static_cast<double>(longest));
  }

  void make_ready(Thread& thread) {
    thread.awaited = nullptr;
    thread.polled = {};
    thread.due = std::min(thread.due, now + wakeup_time(thread));
  }

  Thread& earliest() const { return **std::ranges::min_element(threads_, {}, &Thread::next_turn); }

  void run_next_thread() {
    Thread* next = &earliest();
    // Each poll is a system call, so threads that take short turns share one.
    if (next->next_turn() > last_poll_ + 50 * microsecond && wake_polling_threads(next->next_turn()))
      next = &earliest();
    hangs_ = next->next_turn() > start_time + time_of(options_.limit);
    if (!hangs_) {
      now = std::max(now, next->next_turn());
      schedule_hash = base::mix(schedule_hash + static_cast<std::uint64_t>(now)) + next->number;
      switch_to(*next);
    }
    if (hangs_) report_hang();
  }

  /// Call it before the clock advances to `next_time`. Returns whether any descriptor has an event.
  bool wake_polling_threads(Time next_time) {
    last_poll_ = now;
    polled_.clear();
    for (const Thread* const thread : threads_)
      polled_.insert(polled_.end(), thread->polled.begin(), thread->polled.end());
    if (polled_.empty()) return false;
    if (next_time > last_echo_ + 10 * millisecond) await_echo();
    if (REAL(poll)(polled_.data(), polled_.size(), 0) <= 0) return false;
    std::span<const pollfd> rest = polled_;
    for (Thread* const thread : threads_) {
      const std::span<const pollfd> own = rest.first(thread->polled.size());
      rest = rest.subspan(own.size());
      if (std::ranges::any_of(own, [](const pollfd& each) { return each.revents != 0; })) make_ready(*thread);
    }
    return true;
  }

  void open_echo_socket() {
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    auto* const name = reinterpret_cast<sockaddr*>(&address);
    socklen_t size = sizeof address;
    echo_ = ::socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (::bind(echo_, name, size) != 0 || getsockname(echo_, name, &size) != 0 ||
        ::connect(echo_, name, size) != 0)
      fail("virtual time needs the loopback interface");
  }

  /// A busy kernel may deliver packets later, in a thread of its own. They are ahead of this one in its
  /// queue, so waiting for it keeps the virtual clock from running away from them.
  void await_echo() {
    last_echo_ = now;
    char byte = 0;
    if (send(echo_, &byte, 1, 0) == 1) REAL(recv)(echo_, &byte, 1, 0);
  }

  /// Each thread prints its stack in turn. The last one aborts, so that Catch2 reports where the test was.
  [[noreturn]] void report_hang() {
    if (!std::exchange(has_reported_hang_, true))
      fmt::print(stderr,
                 "The test hangs: it has reached {:.3f} s of virtual time, and will not end within {} s.\n",
                 elapsed().count(), options_.limit.count());
    if (std::erase(threads_, self) > 0 && self->process->frozen_until != never) {
      fmt::print(stderr, "Thread {}:\n", self->number);
      print_stack();
    }
    if (!threads_.empty()) switch_to(*threads_.back());
    self = nullptr;
    std::abort();
  }

  Options options_;
  base::Random random_{0};
  Thread main_thread_;
  std::vector<Thread*> threads_{&main_thread_};  ///< those that have not ended
  std::map<pthread_t, std::unique_ptr<Thread>> unjoined_;
  std::uint64_t created_ = 0;
  std::vector<std::pair<std::uintptr_t, std::uintptr_t>> code_;
  std::vector<pollfd> polled_;
  Time last_poll_ = 0;
  int echo_ = -1;
  Time last_echo_ = 0;
  bool hangs_ = false;
  bool has_reported_hang_ = false;
};

Simulator* simulator = nullptr;  ///< never destroyed, since exit handlers may still use it

/// Whether the call of a libc function, into which this is inlined, is to be simulated.
[[gnu::always_inline]] inline bool is_simulated() {
  return self != nullptr && simulator->simulates(__builtin_return_address(0));
}

// ---- Helpers of the libc functions

int lock_mutex(pthread_mutex_t* mutex) {
  return simulator->acquire(mutex, [&] { return REAL(pthread_mutex_trylock)(mutex); });
}

int after_unlock(const void* lock, int error) {
  if (simulator->release(lock)) simulator->block(simulator->now);
  return error;
}

int wait_for_signal(pthread_cond_t* condition, pthread_mutex_t* mutex, Time deadline) {
  REAL(pthread_mutex_unlock)(mutex);
  simulator->release(mutex);
  const bool is_woken = simulator->block(deadline, condition);
  lock_mutex(mutex);
  return is_woken ? 0 : ETIMEDOUT;
}

long futex(const int* word, int operation, int value, const timespec* time) {
  const int command = operation & FUTEX_CMD_MASK;
  // This misses threads that wait at a second mapping of the word. In tutti, such waits have short timeouts.
  if (command == FUTEX_WAKE || command == FUTEX_WAKE_BITSET) return simulator->wake(word, value);
  const clockid_t clock = (operation & FUTEX_CLOCK_REALTIME) != 0 ? CLOCK_REALTIME : CLOCK_MONOTONIC;
  const bool is_absolute = time != nullptr && command == FUTEX_WAIT_BITSET;
  const Time deadline = is_absolute ? time_of(*time) - offset_of(clock) : simulator->after(time);
  if (*word == value && simulator->block(deadline, word)) return 0;
  errno = *word == value ? ETIMEDOUT : EAGAIN;
  return -1;
}

/// Waits until a blocking socket can be read. Returns false, with errno set, if its timeout has passed.
bool await_input(int socket, int flags) {
  if ((flags & MSG_DONTWAIT) != 0 || (fcntl(socket, F_GETFL) & O_NONBLOCK) != 0) return true;
  timeval limit{};
  socklen_t size = sizeof limit;
  getsockopt(socket, SOL_SOCKET, SO_RCVTIMEO, &limit, &size);
  const Time timeout = limit.tv_sec * second + limit.tv_usec * microsecond;
  pollfd watched{socket, POLLIN, 0};
  if (simulator->poll_until(&watched, 1, timeout > 0 ? simulator->now + timeout : never) != 0) return true;
  errno = EAGAIN;
  return false;
}

int note_owner(int socket) {
  if (socket >= 0) simulator->socket_owners[socket] = self->process;
  return socket;
}

/// Calls bind() or connect(). The names of abstract Unix sockets are drawn from the seed, so the process ID
/// is appended to keep programs with the same seed apart.
template <class Call>
int with_private_name(const Call& call, int socket, const sockaddr* address, socklen_t size) {
  sockaddr_un name{};
  const pid_t process = getpid();
  if (address->sa_family != AF_UNIX || address->sa_data[0] != 0 || size + sizeof process > sizeof name)
    return call(socket, address, size);
  std::memcpy(&name, address, size);
  std::memcpy(reinterpret_cast<std::byte*>(&name) + size, &process, sizeof process);
  return call(socket, reinterpret_cast<sockaddr*>(&name), static_cast<socklen_t>(size + sizeof process));
}

void refuse_child_process() {
  Simulator::fail("a test case in virtual time cannot start a process; give it the tag [real-time]");
}

// ---- The check at startup

/// Whether each way in which libstdc++ waits takes virtual time, and threads keep their own state.
bool passes_self_check() {
  start({.limit = Seconds(1)});
  constexpr Seconds pause(0.01);
  const auto takes_pause = [&](const auto& wait) {
    const auto began = std::chrono::steady_clock::now();
    const Seconds before = elapsed();
    wait();
    return elapsed() - before >= pause && std::chrono::steady_clock::now() - began < 1.01 * pause;
  };
  static thread_local int own = 0;
  std::mutex mutex;
  std::condition_variable signal;
  std::unique_lock lock(mutex);
  std::future<bool> other = std::async(std::launch::async, [&] {
    const std::scoped_lock its_lock(mutex);
    signal.notify_all();
    return ++own == 1 && is_active();
  });
  own = 7;
  const bool has_paused =
      takes_pause([&] { std::this_thread::sleep_for(pause); }) && takes_pause([&] { other.wait_for(pause); });
  signal.wait(lock);
  lock.unlock();
  const bool has_own_state = other.get() && own == 7;
  lock.lock();
  return has_paused && has_own_state && takes_pause([&] { signal.wait_for(lock, pause); }) &&
         takes_pause([&] { ::poll(nullptr, 0, 10); });
}

}  // namespace

std::string why_unavailable() {
  std::fflush(nullptr);
  const pid_t child = ::fork();
  if (child == 0) {
    const rlimit no_core_dump{};
    setrlimit(RLIMIT_CORE, &no_core_dump);
    alarm(60);
    _exit(passes_self_check() ? 0 : 1);
  }
  int status = 0;
  if (child < 0 || waitpid(child, &status, 0) != child) return "its self-check could not be started";
  if (WIFSIGNALED(status)) return fmt::format("its self-check ended with signal {}", WTERMSIG(status));
  return status == 0 ? "" : "the C++ library waits or reads the clock in a way that is not simulated";
}

void start(const Options& options) {
  if (simulator == nullptr) simulator = new Simulator;
  simulator->start(options);
}

bool is_active() {
  return self != nullptr;
}

Seconds elapsed() {
  return std::chrono::nanoseconds(simulator->now - start_time);
}

std::uint64_t schedule_hash() {
  return simulator->schedule_hash;
}

void exempt_from_stalls() {
  self->may_stall = false;
}

void become_process(int process) {
  self->process = &simulator->processes[process];
}

void freeze(int process, Seconds duration) {
  Time& until = simulator->processes[process].frozen_until;
  until = std::max(until, simulator->now + time_of(duration));
}

void kill(int process) {
  Process& victim = simulator->processes[process];
  victim.frozen_until = never;
  simulator->has_killed = true;
  // The numbers of the descriptors stay in use, since objects of the victim still have them.
  static const int null = open("/dev/null", O_RDONLY | O_CLOEXEC);
  for (const auto& [socket, owner] : simulator->socket_owners) {
    if (owner == &victim) dup2(null, socket);
  }
}

bool has_killed() {
  return simulator != nullptr && simulator->has_killed;
}

}  // namespace tutti::virtual_time

// ---- The functions of libc

using namespace tutti::virtual_time;

// NOLINTBEGIN(readability-inconsistent-declaration-parameter-name,bugprone-reserved-identifier,cert-dcl50-cpp)
#pragma GCC visibility push(default)
extern "C" {

int pthread_create(pthread_t* handle, const pthread_attr_t* attributes, void* (*body)(void*),
                   void* argument) noexcept {
  if (!is_simulated()) return REAL(pthread_create)(handle, attributes, body, argument);
  return simulator->create(handle, attributes, body, argument);
}

int pthread_join(pthread_t handle, void** result) {
  return is_active() ? simulator->join(handle, result) : REAL(pthread_join)(handle, result);
}

// All simulated threads share the signal mask of the main thread, so only that one may change it.
int pthread_sigmask(int how, const sigset_t* signals, sigset_t* before) noexcept {
  return REAL(pthread_sigmask)(how, is_simulated() && self->number != 0 ? nullptr : signals, before);
}

int pthread_mutex_lock(pthread_mutex_t* mutex) noexcept {
  if (!is_simulated()) return REAL(pthread_mutex_lock)(mutex);
  simulator->maybe_preempt();
  return lock_mutex(mutex);
}

int pthread_mutex_trylock(pthread_mutex_t* mutex) noexcept {
  const int error = REAL(pthread_mutex_trylock)(mutex);
  if (error == 0 && is_simulated()) self->locks.push_back(mutex);
  return error;
}

int pthread_mutex_unlock(pthread_mutex_t* mutex) noexcept {
  const int error = REAL(pthread_mutex_unlock)(mutex);
  return is_active() ? after_unlock(mutex, error) : error;
}

int pthread_rwlock_rdlock(pthread_rwlock_t* lock) noexcept {
  if (!is_simulated()) return REAL(pthread_rwlock_rdlock)(lock);
  return simulator->acquire(lock, [&] { return pthread_rwlock_tryrdlock(lock); });
}

int pthread_rwlock_wrlock(pthread_rwlock_t* lock) noexcept {
  if (!is_simulated()) return REAL(pthread_rwlock_wrlock)(lock);
  return simulator->acquire(lock, [&] { return pthread_rwlock_trywrlock(lock); });
}

int pthread_rwlock_unlock(pthread_rwlock_t* lock) noexcept {
  const int error = REAL(pthread_rwlock_unlock)(lock);
  return is_active() ? after_unlock(lock, error) : error;
}

// `body` may be preempted, and a second caller must not then sleep in the kernel.
int pthread_once(pthread_once_t* once, void (*body)()) {
  if (!is_simulated()) return REAL(pthread_once)(once, body);
  simulator->acquire(once, [&] { return simulator->is_held(once) && !self->holds(once) ? EBUSY : 0; });
  const auto release = [](pthread_once_t* lock) { after_unlock(lock, 0); };
  const std::unique_ptr<pthread_once_t, decltype(release)> guard(once);
  return REAL(pthread_once)(once, body);
}

int pthread_cond_wait(pthread_cond_t* condition, pthread_mutex_t* mutex) {
  if (!is_simulated()) return REAL_VERSION(pthread_cond_wait, "GLIBC_2.3.2")(condition, mutex);
  return wait_for_signal(condition, mutex, never);
}

int pthread_cond_timedwait(pthread_cond_t* condition, pthread_mutex_t* mutex, const timespec* time) {
  if (!is_simulated()) return REAL_VERSION(pthread_cond_timedwait, "GLIBC_2.3.2")(condition, mutex, time);
  return wait_for_signal(condition, mutex, time_of(*time) - offset_of(CLOCK_REALTIME));
}

#if __GLIBC_PREREQ(2, 30)
int pthread_cond_clockwait(pthread_cond_t* condition, pthread_mutex_t* mutex, clockid_t clock,
                           const timespec* time) {
  if (!is_simulated()) return REAL(pthread_cond_clockwait)(condition, mutex, clock, time);
  return wait_for_signal(condition, mutex, time_of(*time) - offset_of(clock));
}
#endif

int pthread_cond_signal(pthread_cond_t* condition) noexcept {
  if (is_active()) simulator->wake(condition, 1);
  return REAL_VERSION(pthread_cond_signal, "GLIBC_2.3.2")(condition);
}

int pthread_cond_broadcast(pthread_cond_t* condition) noexcept {
  if (is_active()) simulator->wake(condition);
  return REAL_VERSION(pthread_cond_broadcast, "GLIBC_2.3.2")(condition);
}

long syscall(long number, ...) noexcept {
  std::array<long, 6> words{};
  std::va_list arguments;
  va_start(arguments, number);
  for (long& word : words) word = va_arg(arguments, long);
  va_end(arguments);
  if (number != SYS_futex || !is_simulated())
    return REAL(syscall)(number, words[0], words[1], words[2], words[3], words[4], words[5]);
  return futex(std::bit_cast<const int*>(words[0]), static_cast<int>(words[1]), static_cast<int>(words[2]),
               std::bit_cast<const timespec*>(words[3]));
}

int clock_gettime(clockid_t clock, timespec* time) noexcept {
  if (!is_simulated()) return REAL(clock_gettime)(clock, time);
  simulator->maybe_preempt();
  const Time value = simulator->now + offset_of(clock);
  *time = {value / second, value % second};
  return 0;
}

int nanosleep(const timespec* time, timespec* rest) {
  if (!is_simulated()) return REAL(nanosleep)(time, rest);
  simulator->block(simulator->after(time));
  return 0;
}

int usleep(useconds_t time) {
  if (!is_simulated()) return REAL(usleep)(time);
  simulator->block(simulator->now + time * microsecond);
  return 0;
}

int sched_yield() noexcept {
  if (!is_simulated()) return REAL(sched_yield)();
  simulator->block(simulator->now + 2 * longest_wakeup);
  return 0;
}

// There is one processor, so tutti does not spin.
int sched_getaffinity(pid_t process, std::size_t size, cpu_set_t* set) noexcept {
  if (!is_simulated()) return REAL_VERSION(sched_getaffinity, "GLIBC_2.3.4")(process, size, set);
  CPU_ZERO_S(size, set);
  CPU_SET_S(0, size, set);
  return 0;
}

int sched_setaffinity(pid_t process, std::size_t size, const cpu_set_t* set) noexcept {
  return is_simulated() ? 0 : REAL_VERSION(sched_setaffinity, "GLIBC_2.3.4")(process, size, set);
}

int poll(pollfd* descriptors, nfds_t count, int milliseconds) {
  if (!is_simulated()) return REAL(poll)(descriptors, count, milliseconds);
  return simulator->poll_until(descriptors, count,
                               milliseconds < 0 ? never : simulator->now + milliseconds * millisecond);
}

int ppoll(pollfd* descriptors, nfds_t count, const timespec* timeout, const sigset_t* signals) {
  if (!is_simulated()) return REAL(ppoll)(descriptors, count, timeout, signals);
  return simulator->poll_until(descriptors, count, simulator->after(timeout));
}

// The kernel's pacing, buffer tuning and delayed acknowledgments follow the real clock. socket(), recv() and
// ioctl() keep the program from noticing them.
int socket(int domain, int type, int protocol) noexcept {
  const int descriptor = REAL(socket)(domain, type, protocol);
  if (descriptor < 0 || !is_simulated()) return descriptor;
  setsockopt(descriptor, IPPROTO_TCP, TCP_CONGESTION, "reno", 4);
  const int bytes = 200'000;
  for (const int buffer : {SO_SNDBUF, SO_RCVBUF})
    setsockopt(descriptor, SOL_SOCKET, buffer, &bytes, sizeof bytes);
  return note_owner(descriptor);
}

ssize_t recv(int socket, void* bytes, std::size_t count, int flags) {
  if (!is_simulated()) return REAL(recv)(socket, bytes, count, flags);
  const ssize_t received = await_input(socket, flags) ? REAL(recv)(socket, bytes, count, flags) : -1;
  if (const int on = 1; received > 0) setsockopt(socket, IPPROTO_TCP, TCP_QUICKACK, &on, sizeof on);
  return received;
}

int ioctl(int descriptor, unsigned long request, ...) noexcept {
  std::va_list arguments;
  va_start(arguments, request);
  void* const argument = va_arg(arguments, void*);
  va_end(arguments);
  return REAL(ioctl)(descriptor, request == SIOCOUTQ && is_simulated() ? SIOCOUTQNSD : request, argument);
}

ssize_t recvmsg(int socket, msghdr* message, int flags) {
  return is_simulated() && !await_input(socket, flags) ? -1 : REAL(recvmsg)(socket, message, flags);
}

// A process can be killed between two messages.
ssize_t sendmsg(int socket, const msghdr* message, int flags) {
  if (is_simulated()) simulator->maybe_preempt();
  return REAL(sendmsg)(socket, message, flags);
}

int accept4(int socket, sockaddr* address, socklen_t* size, int flags) {
  if (!is_simulated()) return REAL(accept4)(socket, address, size, flags);
  return await_input(socket, 0) ? note_owner(REAL(accept4)(socket, address, size, flags)) : -1;
}

int bind(int socket, const sockaddr* address, socklen_t size) noexcept {
  return is_simulated() ? with_private_name(REAL(bind), socket, address, size)
                        : REAL(bind)(socket, address, size);
}

int connect(int socket, const sockaddr* address, socklen_t size) {
  return is_simulated() ? with_private_name(REAL(connect), socket, address, size)
                        : REAL(connect)(socket, address, size);
}

int close(int descriptor) {
  if (is_active()) simulator->socket_owners.erase(descriptor);
  return REAL(close)(descriptor);
}

// With _FORTIFY_SOURCE, programs call these three instead.
int __poll_chk(pollfd* descriptors, nfds_t count, int milliseconds, std::size_t /*size*/) {
  return (is_simulated() ? poll : REAL(poll))(descriptors, count, milliseconds);
}

int __ppoll_chk(pollfd* descriptors, nfds_t count, const timespec* timeout, const sigset_t* signals,
                std::size_t /*size*/) {
  return (is_simulated() ? ppoll : REAL(ppoll))(descriptors, count, timeout, signals);
}

ssize_t __recv_chk(int socket, void* bytes, std::size_t count, std::size_t /*size*/, int flags) {
  return (is_simulated() ? recv : REAL(recv))(socket, bytes, count, flags);
}

// Random names and tokens decide the order of members.
ssize_t getrandom(void* bytes, std::size_t count, unsigned flags) {
  if (!is_simulated()) return REAL(getrandom)(bytes, count, flags);
  for (std::byte& each : std::span(static_cast<std::byte*>(bytes), count))
    each = static_cast<std::byte>(simulator->tokens.below(256));
  return static_cast<ssize_t>(count);
}

// No test survives a loss of power, so waiting for the disk would only be slow.
int fsync(int descriptor) {
  return is_simulated() ? 0 : REAL(fsync)(descriptor);
}

pid_t fork() noexcept {
  if (is_simulated()) refuse_child_process();
  return REAL(fork)();
}

int system(const char* command) {
  if (is_simulated()) refuse_child_process();
  return REAL(system)(command);
}

FILE* popen(const char* command, const char* mode) {
  if (is_simulated()) refuse_child_process();
  return REAL(popen)(command, mode);
}
}
#pragma GCC visibility pop
// NOLINTEND(readability-inconsistent-declaration-parameter-name,bugprone-reserved-identifier,cert-dcl50-cpp)

#endif
