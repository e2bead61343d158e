#pragma once

#include <memory>
#include <vector>

#include "c_api/handles.hpp"
#include "guarantees/calls.hpp"

/// The rows for the functions of tutti.h. Their results become exceptions again, so that the same tests
/// apply.
namespace tutti::guarantees {

inline void check_c(tutti_result_t result) {
  if (result != TUTTI_SUCCESS) c_api::throw_result(result, tutti_last_error());
}

/// A handle of the C API for a communicator that the test owns.
class CHandle : private base::NonCopyable {
 public:
  explicit CHandle(Communicator& group)
      : comm_(c_api::add_root({std::shared_ptr<void>(), &group}, nullptr)) {}

  ~CHandle() { c_api::remove_entry(comm_); }

  tutti_comm_t get() const { return comm_; }

 private:
  tutti_comm_t comm_;
};

std::unique_ptr<Subject> prepare_c_collective(Job& job, Communicator& group, const conformance::Case& test);
/// Adds the rows for the other functions that communicate.
void add_c_calls(std::vector<Call>& all);

}  // namespace tutti::guarantees
