// Passes RocksDB's questions on to hooks.rs, and decides nothing.

#include <rocksdb/c.h>
#include <rocksdb/file_system.h>
#include <rocksdb/rate_limiter.h>
#include <rocksdb/sst_file_manager.h>

// What RocksDB's db/c.cc means by these names.
struct rocksdb_ratelimiter_t {
  std::shared_ptr<rocksdb::RateLimiter> rep;
};
struct rocksdb_sst_file_manager_t {
  std::shared_ptr<rocksdb::SstFileManager> rep;
};

namespace {

using Hooks = std::shared_ptr<const void>;
using Wait = void (*)(const void* hooks, int64_t bytes);
using Remove = bool (*)(const void* hooks, const char* path);
using Release = void (*)(const void* hooks);

class Limiter final : public rocksdb::RateLimiter {
 public:
  Limiter(Hooks hooks, Wait wait) : hooks_(std::move(hooks)), wait_(wait) {}

  using RateLimiter::Request;
  void Request(int64_t bytes, rocksdb::Env::IOPriority) override { wait_(hooks_.get(), bytes); }
  // Writes are not cut into smaller ones.
  int64_t GetSingleBurstBytes() const override { return INT64_MAX; }

  // It has no rate of its own to tell or to be told, and keeps no statistics.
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

  // What has failed is tried once more, so that RocksDB has the error in its own words.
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
  rocksdb_ratelimiter_t limiter{std::make_shared<Limiter>(hooks, wait)};
  rocksdb_options_set_ratelimiter(options, &limiter);
  rocksdb_sst_file_manager_t manager;
  manager.rep.reset(rocksdb::NewSstFileManager(rocksdb::Env::Default(), std::make_shared<Remover>(hooks, remove)));
  rocksdb_options_set_sst_file_manager(options, &manager);
}
