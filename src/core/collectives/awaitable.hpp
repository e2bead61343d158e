#pragma once

#include "base/fork.hpp"
#include "base/non_copyable.hpp"

namespace tutti::collectives {

/// A started collective or message that the program waits for later. Work, in the public API, holds one.
class Awaitable : private base::NonCopyable {
 public:
  virtual ~Awaitable() = default;

  /// See the functions of Work with the same names.
  virtual void wait() = 0;
  virtual bool test() = 0;
  /// Called when the Work is destroyed. `unwinding` is true if an exception destroys it.
  virtual void release(bool unwinding) = 0;

  const base::OwningProcess& process() const { return process_; }

 private:
  base::OwningProcess process_;
};

/// Stands for the calls that have completed at once. Unlike an empty Work, it refuses a forked child.
class Completed final : public Awaitable {
 public:
  void wait() override {}

  bool test() override { return true; }

  void release(bool /*unwinding*/) override {}
};

}  // namespace tutti::collectives
