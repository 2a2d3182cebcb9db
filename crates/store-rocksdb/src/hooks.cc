// Passes RocksDB's questions on to hooks.rs, and decides nothing.

#include <rocksdb/file_system.h>
#include <rocksdb/rate_limiter.h>
#include <rocksdb/sst_file_manager.h>
#include <rocksdb/table_properties.h>

#include "handles.h"

namespace {

using Hooks = std::shared_ptr<const void>;
using Wait = void (*)(const void* hooks, int64_t bytes);
using Remove = bool (*)(const void* hooks, const char* path);
using Release = void (*)(const void* hooks);

class Limiter final : public rocksdb::RateLimiter {
 public:
  Limiter(Hooks hooks, Wait wait) : RateLimiter(Mode::kAllIo), hooks_(std::move(hooks)), wait_(wait) {}

  using RateLimiter::Request;
  // Of reads it hears only those of flushes and merges. One that drops most rows does little else.
  void Request(int64_t bytes, rocksdb::Env::IOPriority, rocksdb::Statistics*, OpType type) override {
    wait_(hooks_.get(), type == OpType::kWrite ? bytes : 0);
  }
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

// Collects nothing: it is who hears of the rows that go into a table.
class Rows final : public rocksdb::TablePropertiesCollector {
 public:
  Rows(Hooks hooks, Wait wait) : hooks_(std::move(hooks)), wait_(wait) {}

  const char* Name() const override { return "Rows"; }

  rocksdb::Status AddUserKey(const rocksdb::Slice&, const rocksdb::Slice&, rocksdb::EntryType, rocksdb::SequenceNumber, uint64_t) override {
    if (++rows_ % kTogether == 0) wait_(hooks_.get(), 0);
    return rocksdb::Status::OK();
  }
  rocksdb::Status Finish(rocksdb::UserCollectedProperties*) override { return rocksdb::Status::OK(); }
  rocksdb::UserCollectedProperties GetReadableProperties() const override { return {}; }

 private:
  static constexpr uint64_t kTogether = 64;
  Hooks hooks_;
  Wait wait_;
  uint64_t rows_ = 0;
};

class RowsFactory final : public rocksdb::TablePropertiesCollectorFactory {
 public:
  explicit RowsFactory(Rows rows) : rows_(std::move(rows)) {}

  const char* Name() const override { return rows_.Name(); }
  Rows* CreateTablePropertiesCollector(Context) override { return new Rows(rows_); }

 private:
  Rows rows_;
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
  options->rep.rate_limiter = std::make_shared<Limiter>(hooks, wait);
  options->rep.sst_file_manager.reset(rocksdb::NewSstFileManager(rocksdb::Env::Default(), std::make_shared<Remover>(hooks, remove)));
  options->rep.table_properties_collector_factories.push_back(std::make_shared<RowsFactory>(Rows(hooks, wait)));
}
