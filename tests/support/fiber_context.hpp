#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

#if !defined(__x86_64__)
#include <ucontext.h>
#endif

namespace tutti::simt {

/// A function that runs on its own stack and pauses when it calls switch_to(). On x86-64 a switch takes a few
/// instructions. Other processors use swapcontext(), which makes a system call each time.
class Context {
 public:
  using Entry = void (*)(void* object, std::size_t number);

  /// The next switch to this context calls `entry`, which must not return. `stack` has `bytes` bytes, a
  /// multiple of 16.
  void prepare(std::byte* stack, std::size_t bytes, Entry entry, void* object, std::size_t number);
  /// Pauses this context, which must be the current one, and continues `next`.
  void switch_to(Context& next);

 private:
#if defined(__x86_64__)
  void* top_ = nullptr;
#else
  static void enter(unsigned high, unsigned low);

  ucontext_t context_{};
  Entry entry_ = nullptr;
  void* object_ = nullptr;
  std::size_t number_ = 0;
#endif
};

#if defined(__x86_64__)

namespace detail {

/// Saves the registers that a function must preserve and the stack pointer, and continues at `to`.
[[gnu::naked, gnu::noinline]] inline void switch_stack(void** /*from*/, void* /*to*/) {
  asm("pushq %rbp\n pushq %rbx\n pushq %r12\n pushq %r13\n pushq %r14\n pushq %r15\n"
      "movq %rsp, (%rdi)\n movq %rsi, %rsp\n"
      "popq %r15\n popq %r14\n popq %r13\n popq %r12\n popq %rbx\n popq %rbp\n ret");
}

/// Calls the function in r12 with the arguments in r13 and r14.
[[gnu::naked, gnu::noinline]] inline void start_stack() {
  asm("movq %r13, %rdi\n movq %r14, %rsi\n callq *%r12\n ud2");
}

}  // namespace detail

inline void Context::prepare(std::byte* stack, std::size_t bytes, Entry entry, void* object,
                             std::size_t number) {
  const std::uintptr_t frame[8] = {0,  // r15
                                   number,
                                   reinterpret_cast<std::uintptr_t>(object),
                                   reinterpret_cast<std::uintptr_t>(entry),
                                   0,  // rbx
                                   0,  // rbp
                                   reinterpret_cast<std::uintptr_t>(&detail::start_stack),
                                   0};
  top_ = stack + bytes - sizeof frame - 8;  // start_stack() needs a stack pointer that is a multiple of 16
  std::memcpy(top_, frame, sizeof frame);
}

inline void Context::switch_to(Context& next) {
  detail::switch_stack(&top_, next.top_);
}

#else

inline void Context::enter(unsigned high, unsigned low) {
  const auto* self = reinterpret_cast<Context*>(std::uintptr_t{high} << 32U | low);
  self->entry_(self->object_, self->number_);
}

inline void Context::prepare(std::byte* stack, std::size_t bytes, Entry entry, void* object,
                             std::size_t number) {
  entry_ = entry;
  object_ = object;
  number_ = number;
  getcontext(&context_);
  context_.uc_stack.ss_sp = stack;
  context_.uc_stack.ss_size = bytes;
  context_.uc_link = nullptr;
  const auto self = reinterpret_cast<std::uintptr_t>(this);
  makecontext(&context_, reinterpret_cast<void (*)()>(&Context::enter), 2, static_cast<unsigned>(self >> 32U),
              static_cast<unsigned>(self));
}

inline void Context::switch_to(Context& next) {
  swapcontext(&context_, &next.context_);
}

#endif

}  // namespace tutti::simt
