package upload

import (
	"io"
	"testing"

	"github.com/malachilog/malachi/internal/panics"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// countingDisk counts its open files.
type countingDisk struct {
	Disk
	open int
}

func (d *countingDisk) OpenSealed(storage.SegmentID) (io.ReaderAt, int64, func(), error) {
	d.open++
	return nil, 0, func() { d.open-- }, nil
}

func TestUploadClosesItsFileAfterAPanic(t *testing.T) {
	disk := &countingDisk{}
	s := New(Deps{Disk: disk}) // the missing control plane causes the panic
	caught := panics.Catch(func() {
		s.uploadOne(t.Context(), nil, &metadata.Topic{}, &metadata.Segment{}, tiering.Policy{})
	})
	if caught == nil || disk.open != 0 {
		t.Errorf("panicked: %v; open files: %d", caught != nil, disk.open)
	}
}
