package salvage

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// suspectsPrefix starts the name of an empty file, which continues with broker IDs.
const suspectsPrefix = "rolled-back-"

// SaveSuspects durably records that at least one of some brokers went back in time. It ignores this
// broker, which has the data. The record ends with the directory.
func (d Dir) SaveSuspects(brokers []storage.BrokerID) error {
	var ids []string
	for _, b := range slices.Sorted(slices.Values(brokers)) {
		if b != d.Self {
			ids = append(ids, b.String())
		}
	}
	if len(ids) == 0 {
		return nil
	}
	if err := d.FS.MkdirAll(DirName); err != nil {
		return fmt.Errorf("create %s: %w", d.Path, err)
	}
	f, err := d.FS.Create(path.Join(DirName, suspectsPrefix+strings.Join(ids, "-")))
	if err == nil {
		err = f.Close()
		d.Logger.Error("the cluster has lost committed data, because a broker went back in time, as after a start "+
			"from a disk snapshot; this broker keeps its copy for salvage", "suspects", strings.Join(ids, ","))
	}
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("record a rollback in %s: %w", d.Path, err)
	}
	return errors.Join(d.FS.SyncDir(DirName), d.FS.SyncDir("."))
}

// ListSuspects returns the IDs of the smallest set that SaveSuspects has recorded, or nil.
func (d Dir) ListSuspects() (fewest []string) {
	entries, _ := d.FS.List(DirName) // it exists only if something was saved
	for _, e := range entries {
		list, ok := strings.CutPrefix(e.Name, suspectsPrefix)
		if ids := strings.Split(list, "-"); ok && (fewest == nil || len(ids) < len(fewest)) {
			fewest = ids
		}
	}
	return fewest
}
