// Forwards RocksDB's rate limiter requests and file deletions to hooks.rs, which holds all the logic.

#include <rocksdb/file_system.h>
#include <rocksdb/rate_limiter.h>
#include <rocksdb/sst_file_manager.h>

#include "handles.h"

namespace {

using Hooks = std::shared_ptr<const void>;
using Wait = void (*)(const void* hooks, int64_t bytes);
using Remove = bool (*)(const void* hooks, const char* path);
using Release = void (*)(const void* hooks);

class Limiter final : public rocksdb::RateLimiter {
 public:
  Limiter(Hooks hooks, Wait wait) : RateLimiter(Mode::kWritesOnly), hooks_(std::move(hooks)), wait_(wait) {}

  using RateLimiter::Request;
  void Request(int64_t bytes, rocksdb::Env::IOPriority, rocksdb::Statistics*) override { wait_(hooks_.get(), bytes); }
  // Keeps RocksDB from splitting writes.
  int64_t GetSingleBurstBytes() const override { return INT64_MAX; }

  // The rate is decided in Rust, and there are no statistics.
  void SetBytesPerSecond(int64_t) override {}
  int64_t GetBytesPerSecond() const override { return 0; }
  int64_t GetTotalBytesThrough(rocksdb::Env::IOPriority) const override { return 0; }
  int64_t GetTotalRequests(rocksdb::Env::IOPriority) const override { return 0; }

 private:
  Hooks hooks_;
  Wait wait_;
};

class Remover final : public rocksdb::FileSystemWrapper {
 public:
  Remover(Hooks hooks, Remove remove) : FileSystemWrapper(FileSystem::Default()), hooks_(std::move(hooks)), remove_(remove) {}

  const char* Name() const override { return "Remover"; }

  // After a failure, retry through the default file system so that RocksDB gets the error in its usual form.
  rocksdb::IOStatus DeleteFile(const std::string& path, const rocksdb::IOOptions& options, rocksdb::IODebugContext* debug) override {
    return remove_(hooks_.get(), path.c_str()) ? rocksdb::IOStatus::OK() : target()->DeleteFile(path, options, debug);
  }

 private:
  Hooks hooks_;
  Remove remove_;
};

}  // namespace

extern "C" void tricorn_set_hooks(rocksdb_options_t* options, const void* raw, Wait wait, Remove remove, Release release) noexcept {
  const Hooks hooks(raw, release);
  options->rep.rate_limiter = std::make_shared<Limiter>(hooks, wait);
  options->rep.sst_file_manager.reset(rocksdb::NewSstFileManager(rocksdb::Env::Default(), std::make_shared<Remover>(hooks, remove)));
}
