#include "model.hpp"

#include <dlib/data_io.h>

#include <algorithm>
#include <cstdio>

namespace {

dlib::matrix<float> scaled(const dlib::matrix<unsigned char>& image) {
  return dlib::matrix_cast<float>(image) / 128 - 0.5F;
}

}  // namespace

Model::Model(const std::string& folder) : solvers_(Layers::num_computational_layers) {
  dlib::load_mnist_dataset(folder, images_, labels_, test_images_, test_labels_);
  compute_gradients(0, 0, 1);  // dlib allocates parameters and gradients in the first pass
  const auto collect_in = [](std::vector<dlib::tensor*>& list) {
    return [&list](std::size_t, dlib::tensor& tensor) {
      if (tensor.size() > 0) list.insert(list.begin(), &tensor);  // dlib visits the last layer first
    };
  };
  dlib::visit_layer_parameters(layers_, collect_in(parameters));
  dlib::visit_layer_parameter_gradients(layers_, collect_in(gradients));
}

void Model::compute_gradients(std::uint64_t batch, int rank, int ranks) {
  if (batch == 0) start_ = std::chrono::steady_clock::now();
  std::vector<Image> images;
  std::vector<unsigned long> labels;
  for (std::size_t i = rank % global_batch; i < global_batch; i += ranks) {
    const std::size_t sample = (batch * global_batch + i) % images_.size();
    images.push_back(scaled(images_[sample]));
    labels.push_back(labels_[sample]);
  }
  layers_.compute_parameter_gradients(images.begin(), images.end(), labels.begin());
}

void Model::update(double progress, double rate_factor) {
  layers_.update_parameters(solvers_, 0.05 * std::max(0.0, 1 - progress) * rate_factor);
}

void Model::export_gradients(float* flat) const {
  for (const dlib::tensor* gradient : gradients) flat = std::copy(gradient->begin(), gradient->end(), flat);
}

void Model::import_gradients(const float* flat) {
  for (dlib::tensor* gradient : gradients) {
    std::copy_n(flat, gradient->size(), gradient->begin());
    flat += gradient->size();
  }
}

void Model::report(std::uint64_t steps) {
  const std::chrono::duration<double, std::milli> time = std::chrono::steady_clock::now() - start_;
  std::vector<Image> images(test_images_.size());
  std::transform(test_images_.begin(), test_images_.end(), images.begin(), scaled);
  const std::vector<unsigned long> predicted = layers_(images);
  double correct = 0;
  for (std::size_t i = 0; i < predicted.size(); ++i) correct += predicted[i] == test_labels_[i];
  std::printf("test accuracy %.2f %%, %.2f ms per step\n", 100 * correct / predicted.size(),
              time.count() / steps);
}
