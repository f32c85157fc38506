package lake

import (
	"context"
	"crypto/sha256"
	"errors"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/tiering/objectstore"
)

var (
	// ErrChanged means that someone else has committed first. Load the table, and start again.
	ErrChanged = errors.New("someone else has changed the table meanwhile")
	// ErrNoTable means that the table does not exist.
	ErrNoTable = errors.New("the table does not exist")
	// ErrCatalogDenied means that a catalog has refused the credentials or the request.
	ErrCatalogDenied = errors.New("the catalog has denied the request")
	// ErrCatalogConflict means that a catalog has reported a conflict, although no one else has
	// created or changed the table.
	ErrCatalogConflict = errors.New("the catalog reports a conflict")

	errCatalogDown = errors.New("the catalog is unavailable")
)

// IsOutage reports whether an error of the bucket or the catalog can pass without anyone's help.
func IsOutage(err error) bool {
	for _, kind := range []error{
		errCatalogDown, objectstore.ErrUnavailable, objectstore.ErrThrottled, objectstore.ErrStillThere,
	} {
		if errors.Is(err, kind) {
			return !errors.Is(err, objectstore.ErrSyncFailed)
		}
	}
	return false
}

// Catalog says which metadata of a table is current. It is safe for concurrent use.
type Catalog interface {
	// load returns the current version. last describes an earlier one, or is zero. Errors:
	// ErrNoTable.
	load(ctx context.Context, name string, last hint) (*version, error)
	// create does nothing if the table exists.
	create(ctx context.Context, name string, d definition) error
	// commit applies a change atomically if the table meets its requirements, which base does.
	// After an error, the change may have been applied, or may be applied later.
	commit(ctx context.Context, name string, base *version, c change) (*version, error)
	// tidy deletes the metadata files that precede a version, except for the last few.
	tidy(ctx context.Context, v *version) error
}

// version is the metadata of a table after one commit.
type version struct {
	table.Metadata
	file  string // the location of the metadata
	place Place  // of the table
	// hint is set if the table has no catalog server.
	hint
}

// hint identifies a metadata file. Its number does not, because a slow writer can create a deleted
// one again.
type hint struct {
	number int64
	sum    [sha256.Size]byte
}

// definition describes a new table.
type definition struct {
	schema     *iceberg.Schema
	spec       *iceberg.PartitionSpec
	properties iceberg.Properties
}

// change is one commit.
type change struct {
	requirements []table.Requirement
	updates      []table.Update
}
