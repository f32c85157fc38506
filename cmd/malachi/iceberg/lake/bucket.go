package lake

// Without a catalog server, a commit creates metadata/vN.metadata.json with a conditional put.
// Readers find N in metadata/version-hint.text.

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	hintKey = "metadata/version-hint.text"
	// keptVersions is how many metadata files precede the current one.
	keptVersions = 10
)

type bucketCatalog struct{ root Place }

// NewBucketCatalog returns a catalog that keeps each table in a directory of root.
func NewBucketCatalog(root Place) Catalog { return bucketCatalog{root} }

// nameDirectory shortens a table's name that is too long for a directory, and adds a hash. No
// table's name has a hyphen, so the result cannot be that of a shorter name.
func nameDirectory(name string) string {
	if len(name) <= objectstore.MaxElement {
		return name
	}
	sum := sha256.Sum256([]byte(name))
	suffix := fmt.Sprintf("-%x", sum[:8])
	return name[:objectstore.MaxElement-len(suffix)] + suffix
}

func nameVersion(number int64) string { return fmt.Sprintf("metadata/v%d.metadata.json", number) }

// listVersions returns ascending numbers. The listing can be stale.
func listVersions(ctx context.Context, p Place) (numbers []int64, _ error) {
	err := objectstore.Each(ctx, p.Bucket, "metadata/v", func(object objectstore.Info) error {
		digits, _, _ := strings.Cut(strings.TrimPrefix(object.Key, "metadata/v"), ".")
		number, notNumber := strconv.ParseInt(digits, 10, 64)
		if notNumber == nil && object.Key != nameVersion(number) {
			return fmt.Errorf("the table has the compressed or unknown metadata file %s: "+
				"use a catalog if other engines write to the table: %w", object.Key, ledger.ErrUnfit)
		}
		if notNumber == nil {
			numbers = append(numbers, number)
		}
		return nil
	})
	slices.Sort(numbers)
	return numbers, err
}

func (c bucketCatalog) load(ctx context.Context, name string, last hint) (*version, error) {
	p, err := c.root.enter(nameDirectory(name))
	if err != nil {
		return nil, err
	}
	if last.number > 0 { // a listing costs more than ten reads
		v, err := readNewest(ctx, p, last.number)
		if err == nil && v.hint == last {
			return v, nil
		}
	}
	listed, err := listVersions(ctx, p)
	if err != nil {
		return nil, err
	}
	v, err := readNewest(ctx, p, slices.Max(append(listed, 1)))
	switch {
	case errors.Is(err, objectstore.ErrNotFound) && len(listed) == 0:
		return nil, ErrNoTable
	case errors.Is(err, objectstore.ErrNotFound):
		return nil, ErrChanged
	case err != nil:
		return nil, err
	case normalizeLocation(v.Location()) != normalizeLocation(p.Location):
		return nil, fmt.Errorf("the table was copied or moved from %s, and its metadata still names the files there: "+
			"move it back, or choose another destination: %w", v.Location(), ledger.ErrUnfit)
	case v.Properties()[ledger.Property] == "": // it belongs to someone else, which the caller reports
		return v, nil
	}
	return v, repairHint(ctx, v) // a writer may have stopped before it wrote the hint
}

// readNewest returns the last of the consecutive versions that begin with a number. Versions are
// deleted in ascending order. If one still exists, its absent successor has never existed.
func readNewest(ctx context.Context, p Place, number int64) (*version, error) {
	for {
		_, err := p.Bucket.Head(ctx, nameVersion(number+1))
		if errors.Is(err, objectstore.ErrNotFound) {
			break
		}
		if err != nil {
			return nil, err
		}
		number++
	}
	raw, err := p.read(ctx, nameVersion(number))
	if err != nil {
		return nil, err
	}
	metadata, err := table.ParseMetadataBytes(raw)
	if err != nil {
		return nil, fmt.Errorf("%s is damaged (%w): restore it, or delete the table to rebuild it: %w",
			p.locate(nameVersion(number)), err, ledger.ErrUnfit)
	}
	return newVersion(p, number, metadata, raw), nil
}

func newVersion(p Place, number int64, metadata table.Metadata, raw []byte) *version {
	return &version{metadata, p.locate(nameVersion(number)), p, hint{number, sha256.Sum256(raw)}}
}

func writeHint(ctx context.Context, v *version) error {
	return v.place.write(ctx, hintKey, strconv.AppendInt(nil, v.number, 10))
}

func repairHint(ctx context.Context, v *version) error {
	text, err := v.place.read(ctx, hintKey)
	if err != nil && !errors.Is(err, objectstore.ErrNotFound) {
		return err
	}
	if number, _ := strconv.ParseInt(string(bytes.TrimSpace(text)), 10, 64); number >= v.number {
		return nil
	}
	return writeHint(ctx, v)
}

func (c bucketCatalog) create(ctx context.Context, name string, d definition) error {
	p, err := c.root.enter(nameDirectory(name))
	if err != nil {
		return err
	}
	others, err := p.Bucket.List(ctx, "", "", 1)
	if err != nil {
		return err
	}
	if len(others.Objects) > 0 {
		if listed, err := listVersions(ctx, p); err != nil || len(listed) > 0 { // another writer was faster
			return err
		}
		return fmt.Errorf(
			"%s already has other files, such as %s: choose another destination, or pass its --catalog: %w",
			p.Location,
			others.Objects[0].Key,
			ledger.ErrUnfit,
		)
	}
	metadata, err := table.NewMetadata(d.schema, d.spec, table.UnsortedSortOrder, p.Location, d.properties)
	if err != nil {
		return err
	}
	if _, err = createVersion(ctx, p, 1, metadata); errors.Is(err, objectstore.ErrExists) {
		return nil
	}
	return err
}

func createVersion(ctx context.Context, p Place, number int64, metadata table.Metadata) (*version, error) {
	raw, err := json.Marshal(metadata)
	if err != nil {
		return nil, err
	}
	return newVersion(p, number, metadata, raw), putIfAbsent(ctx, p, nameVersion(number), raw)
}

func putIfAbsent(ctx context.Context, p Place, key string, data []byte) error {
	_, err := p.Bucket.Put(
		ctx,
		key,
		objectstore.ContentOf(data),
		objectstore.PutOptions{IfAbsent: true, Metadata: true},
	)
	return err
}

// commit needs no requirements, because it succeeds only if base is still the newest version.
func (bucketCatalog) commit(ctx context.Context, _ string, base *version, c change) (*version, error) {
	if base.CurrentSnapshot() == nil {
		if err := checkConditionalPuts(ctx, base); err != nil {
			return nil, err
		}
	}
	metadata, err := table.UpdateTableMetadata(base.Metadata, c.updates, base.file)
	if err != nil {
		return nil, err
	}
	next, err := createVersion(ctx, base.place, base.number+1, metadata)
	if errors.Is(err, objectstore.ErrExists) {
		return nil, ErrChanged
	}
	if err != nil {
		return nil, err
	}
	// A slow writer can create a version that was deleted long ago. Its base was deleted before
	// that, so the put was a commit if the base is still there (INV-I1). Otherwise no one uses the
	// file, because newer versions exist.
	stored, err := base.place.read(ctx, nameVersion(base.number))
	if errors.Is(err, objectstore.ErrNotFound) || (err == nil && sha256.Sum256(stored) != base.sum) {
		return nil, ErrChanged
	}
	if err != nil {
		return nil, err
	}
	return next, writeHint(ctx, next)
}

// checkConditionalPuts repeats the put of a version, which is harmless if the store accepts it.
func checkConditionalPuts(ctx context.Context, v *version) error {
	raw, err := v.place.read(ctx, nameVersion(v.number))
	if err != nil {
		return err
	}
	if err = putIfAbsent(ctx, v.place, nameVersion(v.number), raw); err == nil {
		return fmt.Errorf("the store ignores conditional writes (If-None-Match), which prevent duplicates: "+
			"use another store, or a catalog: %w", ledger.ErrUnfit)
	}
	if objectstore.Exists(err) {
		return nil
	}
	return err
}

func (bucketCatalog) tidy(ctx context.Context, v *version) error {
	if err := repairHint(ctx, v); err != nil { // a slow writer can have set it back
		return err
	}
	listed, err := listVersions(ctx, v.place)
	if err != nil || len(listed) == 0 {
		return err
	}
	// One at a time and in ascending order, which readNewest and commit rely on.
	for _, number := range listed {
		if number >= v.number-keptVersions {
			break
		}
		if err := objectstore.DeleteAndVerify(ctx, v.place.Bucket, []string{nameVersion(number)})[0]; err != nil {
			return err
		}
	}
	return nil
}
