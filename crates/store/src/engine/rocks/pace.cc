// A rate limiter that leaves every decision to pace.rs. Those of RocksDB's C interface have one rate for ever, or follow a load too slowly.

#include <rocksdb/c.h>
#include <rocksdb/rate_limiter.h>

// What RocksDB's db/c.cc means by this name.
struct rocksdb_ratelimiter_t {
  std::shared_ptr<rocksdb::RateLimiter> rep;
};

namespace {

using Wait = void (*)(const void* pace, int64_t bytes);
using Release = void (*)(const void* pace);

class Limiter final : public rocksdb::RateLimiter {
 public:
  Limiter(const void* pace, Wait wait, Release release) : pace_(pace, release), wait_(wait) {}

  using RateLimiter::Request;
  void Request(int64_t bytes, rocksdb::Env::IOPriority) override { wait_(pace_.get(), bytes); }
  // Writes are not cut into smaller ones.
  int64_t GetSingleBurstBytes() const override { return INT64_MAX; }

  // It has no rate of its own to tell or to be told, and keeps no statistics.
  void SetBytesPerSecond(int64_t) override {}
  int64_t GetBytesPerSecond() const override { return 0; }
  int64_t GetTotalBytesThrough(rocksdb::Env::IOPriority) const override { return 0; }
  int64_t GetTotalRequests(rocksdb::Env::IOPriority) const override { return 0; }

 private:
  std::unique_ptr<const void, Release> pace_;
  Wait wait_;
};

}  // namespace

extern "C" void tricorn_set_pace(rocksdb_options_t* options, const void* pace, Wait wait, Release release) noexcept {
  rocksdb_ratelimiter_t limiter{std::make_shared<Limiter>(pace, wait, release)};
  rocksdb_options_set_ratelimiter(options, &limiter);
}
