#pragma once

#include "tutti/error.hpp"

namespace tutti::synchronizer {

/// This rank's model has diverged, and the other ranks do not know it.
class DivergedAlone : public DivergenceError {
 public:
  using DivergenceError::DivergenceError;
};

}  // namespace tutti::synchronizer
