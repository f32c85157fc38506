package users

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/storage"
)

func newUserExport(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "export FILE", Short: "Save all users in a private file", Args: flags.OneArg("file"),
		Long: `Save all users and Kafka ACLs for "malachi user import". The file is replaced
atomically, and gets mode 0600, because the verifier of a password allows
guessing it.`,
		Example: "  malachi user export users.json",
	}
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		if args[0] == "-" || strings.HasPrefix(args[0], "/dev/") {
			return exit.Usage("want the path of a file; to print the users, run malachi user list -o json")
		}
		backup, err := readBackup(ctx, s)
		if err != nil {
			return err
		}
		if err := checkKnownFields(backup); err != nil {
			return err
		}
		encoded, err := protojson.Marshal(backup)
		if err != nil {
			return err
		}
		var text strings.Builder
		if err := terminal.ShowJSON(&text, "json", encoded); err != nil {
			return err
		}
		if err := files.ReplaceSecret(args[0], text.String()); err != nil {
			return err
		}
		terminal.Say(std.Err, "exported %s", terminal.Count(len(backup.GetUsers()), "user"))
		return nil
	})
	return cmd
}

// checkKnownFields fails if a newer broker has sent fields that JSON would leave out.
func checkKnownFields(m proto.Message) error {
	return protorange.Range(m.ProtoReflect(), func(at protopath.Values) error {
		if inner, ok := at.Index(-1).Value.Interface().(protoreflect.Message); ok && len(inner.GetUnknown()) > 0 {
			return fmt.Errorf("some users have settings that this version cannot save: upgrade the CLI: %w",
				storage.ErrConflict)
		}
		return nil
	})
}
