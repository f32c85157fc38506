package subjects

import (
	"cmp"
	"context"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/storage"
)

const importHelp = `Copy a running registry that has Confluent's API. Every schema keeps its ID,
GUID and version, soft-deleted ones too, and every subject its compatibility
level. The default level is copied only into an empty registry. Run the command
again to copy newer versions. It needs the grant admin.

One subject at a time is put into the mode IMPORT, and then gets its previous
mode back. The other registry is only read, and its modes are not copied.

Its credentials come from --from-credentials, from the URL, or from
$` + credentialsVariable + `, as USER:PASSWORD.

An ID, a version or a level that differs here is a conflict, and is left as it
is. The rest is copied, the conflicts are listed, and the exit code is 5.`

func newImport(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "import --from URL", Short: "Copy another registry, and keep its IDs", Long: importHelp,
		Example: "  malachi schema import --from http://localhost:8081\n" +
			"  malachi schema import --from https://sr.example.com --from-credentials sr.txt",
		Args: flags.NoArgs,
	}
	from := AddSourceFlags(cmd, "from", "`URL` of the registry to copy")
	drop := cmd.Flags().
		Bool("drop-rules", false, "leave out metadata, rule sets and other settings that are not supported")
	out := flags.MessageOutput(cmd)
	cmd.RunE = withRegistry(func(ctx context.Context, registry *schemaclient.Client, _ []string) error {
		other, err := from.open(cmd)
		if err != nil {
			return err
		}
		im := importer{registry: registry, dropRules: *drop, std: std, outcome: outcome{Conflicts: []conflict{}}}
		if err := im.importFrom(ctx, from, other); err != nil {
			if im.Imported == 0 {
				return err
			}
			return fmt.Errorf("imported %s: %w: %w; run the command again to resume",
				terminal.Count(im.Imported, "version"), exit.ErrPartly, explainRefusal(err))
		}
		if err := show(std, out.Value, im.outcome, im.outcome.table); err != nil || len(im.Conflicts) == 0 {
			return err
		}
		return fmt.Errorf("the import is incomplete because of %s: %w",
			terminal.Count(len(im.Conflicts), "conflict"), storage.ErrConflict)
	})
	return cmd
}

// outcome counts the versions of an import.
type outcome struct {
	Imported  int        `json:"imported"`
	Present   int        `json:"present"`
	Conflicts []conflict `json:"conflicts"`
}

// conflict is a version that was not copied, or without one the settings of a subject.
type conflict struct {
	Subject string `json:"subject"`
	Version int32  `json:"version,omitempty"`
	ID      int32  `json:"id,omitempty"`
	Reason  string `json:"reason"`
}

func (o outcome) table(row func(...any)) {
	row("IMPORTED", "PRESENT", "CONFLICTS")
	row(o.Imported, o.Present, len(o.Conflicts))
	for i, c := range o.Conflicts {
		if i == 0 {
			row()
			row("SUBJECT", "VERSION", "ID", "CONFLICT")
		}
		if c.Version == 0 {
			row(c.Subject, "", "", c.Reason)
		} else {
			row(c.Subject, c.Version, c.ID, c.Reason)
		}
	}
}

// importer copies contents into the cluster's registry.
type importer struct {
	registry  *schemaclient.Client
	dropRules bool
	std       terminal.Streams
	outcome

	// open is the subject that it has put into the mode IMPORT, or "", and mode is its previous
	// one.
	open, mode string
}

// importFrom takes a source, and the client that it has opened.
func (im *importer) importFrom(ctx context.Context, from *Source, other *schemaclient.Client) error {
	existing, err := im.registry.ListSubjects(ctx, true) // first, because reading can take long
	if err != nil {
		return err
	}
	all, err := readContents(ctx, other)
	if err != nil {
		return from.explainFailure(ctx, err)
	}
	err = im.run(ctx, all, len(existing) == 0)
	return errors.Join(err, im.leaveImportMode(ctx))
}

func (im *importer) run(ctx context.Context, all contents, isEmpty bool) error {
	level, err := im.registry.GetCompatibility(ctx, "", false)
	if err == nil && isEmpty && all.level != "" && all.level != level {
		level, err = all.level, im.registry.SetCompatibility(ctx, "", all.level)
	}
	if err != nil {
		return err
	}
	im.noteUnsupported("", all.config)
	existing := map[string]*history{}
	for _, h := range all.subjects {
		im.noteUnsupported(h.name, h.config)
		inherited := "" // a new subject keeps the level that it has had
		if all.level != level {
			inherited = all.level
		}
		if existing[h.name], err = readHistory(ctx, im.registry, h.name); err == nil {
			err = im.copyLevel(ctx, h, existing[h.name], inherited)
		}
		if err = im.noteConflict(schemaclient.Version{Subject: h.name}, err); err != nil {
			return err
		}
	}
	var deleted []*stored
	for _, v := range all.sortVersions() {
		old := existing[v.Subject].find(v.Number)
		err := im.copyVersion(ctx, v, old)
		if err == nil && v.isDeleted && (old == nil || !old.isDeleted) {
			deleted = append(deleted, v)
		}
		if err = im.noteConflict(v.Version, err); err != nil {
			return err
		}
	}
	for _, v := range slices.Backward(deleted) { // last, because no reference can name a deleted version
		if err = im.enterImportMode(ctx, v.Subject); err == nil {
			_, err = im.registry.Delete(ctx, v.Subject, v.Number, false)
		}
		if err = im.noteConflict(v.Version, err); err != nil {
			return err
		}
	}
	return nil
}

// noteUnsupported names the settings of a subject, or the defaults for "", that are not copied.
func (im *importer) noteUnsupported(subject string, c config) {
	for _, name := range c.unsupported {
		if im.dropRules {
			terminal.Say(
				im.std.Err,
				"malachi: left out the setting %.100q of %s",
				name,
				cmp.Or(subject, "the registry"),
			)
			continue
		}
		im.Conflicts = append(im.Conflicts, conflict{
			Subject: subject, Reason: fmt.Sprintf("the setting %.100q is not supported: pass --drop-rules", name),
		})
	}
}

// difference is a conflict that the importer has found itself.
type difference struct{ error }

// noteConflict records an error that concerns only one version or subject, and returns any other.
func (im *importer) noteConflict(v schemaclient.Version, err error) error {
	if e, ok := errors.AsType[*schemaclient.Error](err); !errors.As(err, new(difference)) &&
		(!ok || (classify(e) != storage.ErrConflict && classify(e) != storage.ErrInvalid)) {
		return err
	}
	im.Conflicts = append(im.Conflicts, conflict{v.Subject, v.Number, v.ID, err.Error()})
	return nil
}

func (im *importer) copyLevel(ctx context.Context, from, existing *history, inherited string) error {
	wanted := from.level
	if len(existing.versions) == 0 && existing.level == "" {
		wanted = cmp.Or(wanted, inherited)
	}
	switch {
	case wanted == "" || wanted == existing.level:
		return nil
	case existing.level != "":
		return difference{fmt.Errorf("its compatibility level is %s here, and %s there", existing.level, wanted)}
	}
	if err := im.enterImportMode(ctx, from.name); err != nil { // it can be read-only
		return err
	}
	return im.registry.SetCompatibility(ctx, from.name, wanted)
}

// copyVersion takes the version that has the same number here, or nil.
func (im *importer) copyVersion(ctx context.Context, v, old *stored) error {
	hasRules := !isBlank(v.Metadata) || !isBlank(v.RuleSet)
	v.Metadata, v.RuleSet = nil, nil
	switch {
	case old != nil && old.ID != v.ID:
		return difference{fmt.Errorf("this version has the ID %d here", old.ID)}
	case old != nil && old.isDeleted && !v.isDeleted:
		return difference{errors.New("this version is deleted here: delete it permanently to import it again")}
	case old != nil && isSameSchema(old.Schema, v.Schema) && v.hasGUID(old.GUID):
		im.Present++
		return nil
	case old == nil && hasRules && !im.dropRules:
		return difference{errors.New("it has metadata or rules, which are not supported: pass --drop-rules")}
	}
	err := im.enterImportMode(ctx, v.Subject)
	guid := ""
	if err == nil {
		guid, err = im.registry.Import(ctx, v.Version)
	}
	if err == nil && !v.hasGUID(guid) {
		im.Conflicts = append(im.Conflicts, conflict{v.Subject, v.Number, v.ID,
			"it has another GUID here"})
	}
	if err == nil && old != nil { // the texts differ only in what the registry ignores
		im.Present, old.isDeleted = im.Present+1, false
	} else if err == nil {
		im.Imported++
	}
	return err
}

// hasGUID is true for any GUID if the other registry has none.
func (v *stored) hasGUID(guid string) bool { return v.GUID == "" || strings.EqualFold(v.GUID, guid) }

func isBlank(json []byte) bool {
	return slices.Contains([]string{"", "null", "{}"}, strings.TrimSpace(string(json)))
}

func isSameSchema(a, b schemaclient.Schema) bool {
	compact := func(text string) string {
		value := jsontext.Value(text)
		_ = value.Compact() // Protobuf stays as it is
		return strings.TrimSpace(string(value))
	}
	return a.Type == b.Type && compact(a.Text) == compact(b.Text) && slices.Equal(a.References, b.References)
}

// enterImportMode keeps at most one subject in that mode, which refuses new schemas of producers.
func (im *importer) enterImportMode(ctx context.Context, subject string) (err error) {
	if im.open == subject {
		return nil
	}
	if err := im.leaveImportMode(ctx); err != nil {
		return err
	}
	if im.mode, err = im.registry.GetMode(ctx, subject, false); err != nil {
		return err
	}
	im.open = subject
	if im.mode == schemaclient.Import { // a run that was killed leaves it so
		terminal.Say(im.std.Err, "malachi: subject %s is in the mode IMPORT already, and stays in it: see %s",
			subject, formatModeCommand(subject, ""))
		return nil
	}
	err = im.registry.SetMode(ctx, subject, schemaclient.Import, true)
	if e, ok := errors.AsType[*schemaclient.Error](err); ok && e.Status/100 == 4 { // else it may have been set
		im.open = ""
	}
	return err
}

// leaveImportMode also works after an interrupt.
func (im *importer) leaveImportMode(ctx context.Context) error {
	subject := im.open
	im.open = ""
	if subject == "" || im.mode == schemaclient.Import {
		return nil
	}
	if err := im.registry.SetMode(context.WithoutCancel(ctx), subject, im.mode, false); err != nil {
		return refusal{fmt.Errorf("subject %s may still be in the mode IMPORT (%w): run %s",
			subject, err, formatModeCommand(subject, im.mode)), storage.ErrUnavailable}
	}
	return nil
}

func formatModeCommand(subject, mode string) string {
	return terminal.Quote("malachi", "schema", "config", subject, "--mode", cmp.Or(strings.ToLower(mode), "inherit"))
}
