#pragma once

#include <dlib/dnn.h>

#include <chrono>
#include <cstdint>
#include <string>
#include <vector>

/// A small dlib CNN with its SGD optimizer and the Fashion-MNIST data. It does not depend on tutti.
class Model {
 public:
  static constexpr std::size_t global_batch = 128;

  /// `folder` has the four uncompressed files of the data set.
  explicit Model(const std::string& folder);

  /// Forward and backward for this rank's part of a batch.
  void compute_gradients(std::uint64_t batch, int rank, int ranks);
  /// One optimizer step. The learning rate decays linearly to zero as `progress` goes from 0 to 1.
  void update(double progress, double rate_factor = 1);
  /// Copy the gradients of all layers to and from one array.
  void export_gradients(float* flat) const;
  void import_gradients(const float* flat);
  /// Prints the time of a step since the first gradient, and the accuracy on the test images.
  void report(std::uint64_t steps);

  std::vector<dlib::tensor*> parameters, gradients;

 private:
  using Image = dlib::matrix<float>;
  using Features = dlib::relu<dlib::con<8, 5, 5, 2, 2, dlib::input<Image>>>;
  using Layers = dlib::loss_multiclass_log<dlib::fc<10, dlib::relu<dlib::fc<256, Features>>>>;

  Layers layers_;
  std::vector<dlib::sgd> solvers_;
  std::vector<dlib::matrix<unsigned char>> images_, test_images_;
  std::vector<unsigned long> labels_, test_labels_;
  std::chrono::steady_clock::time_point start_;
};
