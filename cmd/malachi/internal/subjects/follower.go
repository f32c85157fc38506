package subjects

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// Follower copies another registry into the cluster's, and compares the two, for `malachi mirror`.
type Follower struct {
	from        *Source
	other, here *schemaclient.Client
	std         terminal.Streams
}

// Follow validates the flags. It returns nil if they name no registry.
func (s *Source) Follow(cmd *cobra.Command, here *schemaclient.Client) (*Follower, error) {
	if s.address == "" && s.credentialsFile == "" && s.caFile == "" {
		return nil, nil
	}
	other, err := s.open(cmd)
	return &Follower{from: s, other: other, here: here, std: terminal.Streams{Err: cmd.ErrOrStderr()}}, err
}

// Copy is `malachi schema import`. It counts the new versions, and describes each conflict.
func (f *Follower) Copy(ctx context.Context) (imported int, conflicts []string, _ error) {
	im := importer{registry: f.here, std: f.std}
	err := im.importFrom(ctx, f.from, f.other)
	for _, c := range im.Conflicts {
		conflicts = append(conflicts, nameVersion(c.Subject, c.Version)+": "+c.Reason)
	}
	return im.Imported, conflicts, explainRefusal(err)
}

// ListMissing names the versions that the cluster does not have with the same ID and schema.
func (f *Follower) ListMissing(ctx context.Context) (missing []string, _ error) {
	all, err := readContents(ctx, f.other)
	if err != nil {
		return nil, f.from.explainFailure(ctx, err)
	}
	all.sortVersions() // it resolves the references, as an import does
	for _, h := range all.subjects {
		existing, err := readHistory(ctx, f.here, h.name)
		if err != nil {
			return nil, explainRefusal(err)
		}
		for _, v := range h.versions {
			if old := existing.find(v.Number); old == nil || old.ID != v.ID || !isSameSchema(old.Schema, v.Schema) {
				missing = append(missing, nameVersion(h.name, v.Number))
			}
		}
	}
	return missing, nil
}

func nameVersion(subject string, number int32) string {
	if number == 0 {
		return cmp.Or(subject, "the registry")
	}
	return fmt.Sprint(subject, "@", number)
}
