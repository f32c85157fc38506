package users

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/api/gate"
)

func newToken(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "create", Short: "Print a token with some of your grants", Args: flags.NoArgs,
		Long: `Print a short-lived token with some of the grants of your API key, for example
for a web page. Send it like a key. "malachi produce" and the Go producer need a
key, because a token cannot send batches.

` + patternHelp,
		Example: "  malachi token create --read shop.orders --for 15m --subject ann\n" +
			"  malachi token create --read shop.orders --record-key-prefix ann/",
	}
	f := addGrantFlags(cmd, "schema-subject")
	var lifetime time.Duration
	req := &v1.CreateTokenRequest{}
	cmd.Flags().Var(flags.Duration(&lifetime, 15*time.Minute), "for", "lifetime of the token: 1s to 12h")
	cmd.Flags().StringVar(&req.Subject, "subject", "", "`NAME` of the token's holder, for the audit log")
	cmd.Flags().BoolVar(&req.AllGrants, "all-grants", false, "give the token all grants of your user")
	cmd.Flags().String("record-key", "", "limit --read to records with this `KEY`")
	cmd.Flags().String("record-key-prefix", "", "limit --read to records whose key starts with this `TEXT`")
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		grants, err := f.parse()
		switch {
		case err != nil:
			return err
		case req.GetAllGrants() == (len(grants) > 0):
			return exit.Usage("pass either grants, such as --read TOPIC, or --all-grants")
		case lifetime < time.Second || lifetime > 12*time.Hour:
			return exit.Usage("--for %s: want 1s to 12h", values.DurationText(lifetime))
		case len(grants) > 0:
			req.Grants = gate.GrantsToProto(grants)
		}
		if err := limitKeys(cmd, req, grants); err != nil {
			return err
		}
		req.Lifetime = durationpb.New(lifetime)
		resp, err := session.Call(ctx, s, "create token", s.Access().CreateToken, req)
		if err != nil {
			return err
		}
		if req.GetGrants().GetCluster() == v1.ClusterRole_ADMIN {
			terminal.Say(std.Err, "malachi: an admin token can create keys that outlive it; prefer --cluster operate")
		}
		terminal.Say(std.Err, "the token expires at %s", terminal.Cell(resp.GetExpireTime()))
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) { row(resp.GetToken()) })
	})
	return flags.Group("token", "Create short-lived tokens", cmd)
}

// limitKeys applies --record-key or --record-key-prefix to a request.
func limitKeys(cmd *cobra.Command, req *v1.CreateTokenRequest, grants access.Grants) error {
	key, prefix := cmd.Flag("record-key"), cmd.Flag("record-key-prefix")
	switch {
	case !key.Changed && !prefix.Changed:
		return nil
	case key.Changed && prefix.Changed:
		return exit.Usage("--record-key and --record-key-prefix are mutually exclusive")
	case req.GetAllGrants() || slices.ContainsFunc(grants, func(g access.Grant) bool { return g.Action != access.Read }):
		return exit.Usage("a token that is limited to some keys can have only --read grants: create two tokens")
	}
	text := &v1.Payload{Form: &v1.Payload_Data{Data: []byte(key.Value.String() + prefix.Value.String())}}
	req.ReadKeys = &v1.ReadKeys{Topics: req.GetGrants().GetRead(), Keys: &v1.ReadKeys_Key{Key: text}}
	req.Grants = nil
	if prefix.Changed {
		req.ReadKeys.Keys = &v1.ReadKeys_KeyPrefix{KeyPrefix: text}
	}
	return nil
}

// describeKeyLimit returns a sentence for whoami.
func describeKeyLimit(m *v1.ReadKeys) string {
	relation, key := "is", m.GetKey()
	if key == nil {
		relation, key = "starts with", m.GetKeyPrefix()
	}
	return fmt.Sprintf("The token reads only records whose key %s %q.", relation, key.GetText()+string(key.GetData()))
}
