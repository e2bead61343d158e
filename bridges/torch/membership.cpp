#include "membership.hpp"

#include <string>

#include "tutti/error.hpp"

namespace tutti::pytorch {

std::shared_ptr<ElasticRun::Member> ElasticRun::member() {
  if (process_ != getpid())
    throw Error("tutti: process " + std::to_string(getpid()) + " is a fork of process " +
                std::to_string(process_) +
                ", to which the Membership belongs; train in the parent, or create a new Membership here");
  const Lock lock(mutex_);
  if (!member_) throw Error("tutti: the Membership has been closed");
  return member_;
}

void ElasticRun::close() {
  std::shared_ptr<Member> leaving;  // destroyed without the lock, since that may wait for other ranks
  const Lock lock(mutex_);
  leaving.swap(member_);
}

}  // namespace tutti::pytorch
