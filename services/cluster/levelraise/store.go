package levelraise

import (
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	// postponementFile is in the data directory. It is not a part of the marker, because an older
	// version would drop it from there, and the next upgrade would then ignore the postponement.
	postponementFile = "POSTPONED"
	maxFileBytes     = 1 << 10
)

// loadPostponement returns the stored postponement, which is zero if there is none.
func loadPostponement(fs vfs.FS) (p Postponement, err error) {
	f, err := fs.Open(postponementFile)
	if vfs.IsNotExist(err) {
		return p, nil
	}
	if err != nil {
		return p, fmt.Errorf("open %s: %w", postponementFile, err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if err := json.UnmarshalRead(io.NewSectionReader(f, 0, maxFileBytes), &p); err != nil {
		return p, fmt.Errorf("%w: its file %s is damaged; delete that file, start the broker, and repeat "+
			"`malachi cluster level --postpone`: %w", storage.ErrDataDirRefused, postponementFile, err)
	}
	return p, nil
}

// savePostponement durably replaces the stored postponement.
func savePostponement(fs vfs.FS, p Postponement) error {
	body, err := json.Marshal(p)
	if err == nil {
		err = vfs.ReplaceWith(fs, postponementFile, body)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", postponementFile, err)
	}
	return nil
}
