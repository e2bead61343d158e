#pragma once

#include "tutti/error.hpp"

namespace tutti::synchronizer {

/// Thrown when this rank's model has diverged and the other ranks do not know about it.
class DivergedAlone : public DivergenceError {
 public:
  using DivergenceError::DivergenceError;
};

}  // namespace tutti::synchronizer
