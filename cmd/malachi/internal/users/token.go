package users

import (
	"context"
	"fmt"
	"slices"
	"strings"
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

--record-key and --record-key-prefix limit both --read and --write to some
record keys. --write-key and --write-key-prefix give --write other keys. All
four can be repeated. A token that writes some keys needs a --subject, which the
broker stores in the header malachi-subject of each record.

` + patternHelp,
		Example: "  malachi token create --read shop.orders --for 15m --subject ann\n" +
			"  malachi token create --read shop.orders --record-key-prefix ann/\n" +
			"  malachi token create --read chats --write chats --subject ann \\\n" +
			"    --record-key lobby --record-key ann",
	}
	f := addGrantFlags(cmd, "schema-subject")
	var lifetime time.Duration
	req := &v1.CreateTokenRequest{}
	cmd.Flags().Var(flags.Duration(&lifetime, 15*time.Minute), "for", "lifetime of the token: 1s to 12h")
	cmd.Flags().
		StringVar(&req.Subject, "subject", "", "`NAME` of the token's holder, for the audit log and revocations")
	cmd.Flags().BoolVar(&req.AllGrants, "all-grants", false, "give the token all grants of your user")
	var both, written keyFlags
	cmd.Flags().StringArrayVar(&both.keys, "record-key", nil, "limit the token to records with this `KEY`")
	cmd.Flags().StringArrayVar(&both.prefixes, "record-key-prefix", nil,
		"limit the token to records whose key starts with this `TEXT`")
	cmd.Flags().StringArrayVar(&written.keys, "write-key", nil, "limit --write to records with this `KEY`")
	cmd.Flags().StringArrayVar(&written.prefixes, "write-key-prefix", nil,
		"limit --write to records whose key starts with this `TEXT`")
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
		if err := limitKeys(req, grants, both, written); err != nil {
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
	return flags.Group("token", "Create and revoke short-lived tokens", cmd, newRevokeSubject(std))
}

// keyFlags are the record keys and the prefixes of a command line.
type keyFlags struct{ keys, prefixes []string }

func (k keyFlags) count() int { return len(k.keys) + len(k.prefixes) }

// toProto returns nil if there are no topics.
func (k keyFlags) toProto(topics []string) *v1.KeySet {
	if len(topics) == 0 {
		return nil
	}
	toPayloads := func(texts []string) (out []*v1.Payload) {
		for _, text := range texts {
			out = append(out, &v1.Payload{Form: &v1.Payload_Data{Data: []byte(text)}})
		}
		return out
	}
	return &v1.KeySet{Topics: topics, Keys: toPayloads(k.keys), KeyPrefixes: toPayloads(k.prefixes)}
}

// limitKeys replaces the grants of a request with grants for some keys, if any are given.
func limitKeys(req *v1.CreateTokenRequest, grants access.Grants, both, written keyFlags) error {
	isOther := func(g access.Grant) bool { return g.Action != access.Read && g.Action != access.Write }
	read, write := req.GetGrants().GetRead(), req.GetGrants().GetWrite()
	switch {
	case both.count()+written.count() == 0:
		return nil
	case req.GetAllGrants() || slices.ContainsFunc(grants, isOther):
		return exit.Usage("a token that is limited to some keys can have only --read and --write grants")
	case written.count() > 0 && len(write) == 0:
		return exit.Usage("--write-key and --write-key-prefix need --write TOPIC")
	case both.count() == 0 && len(read) > 0:
		return exit.Usage(
			"a token that writes some keys also reads only some: pass --record-key or --record-key-prefix",
		)
	case both.count() > 0 && written.count() > 0 && len(read) == 0:
		return exit.Usage("beside --write-key, --record-key applies only to reads: pass --read TOPIC")
	case len(write) > 0 && req.GetSubject() == "":
		return exit.Usage("a token that writes some keys needs --subject, which tells readers who wrote a record")
	case written.count() == 0:
		written = both
	}
	req.Grants, req.Keys = nil, &v1.TokenKeys{Read: both.toProto(read), Write: written.toProto(write)}
	return nil
}

func newRevokeSubject(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "revoke SUBJECT", Short: "Revoke the tokens of one subject", Args: flags.OneArg("subject"),
		Long: `Revoke the tokens that a user has created for a subject, and end their streams,
for example after a logout. Tokens that are created afterwards work. Exit code 7
means that some brokers did not confirm the change.

The default user is your own, but an admin must name one. The tokens of an admin
key belong to the user '(admin key)'.`,
		Example: "  malachi token revoke ann\n  malachi token revoke ann --user chat-server",
	}
	req := &v1.RevokeSubjectRequest{}
	cmd.Flags().StringVar(&req.User, "user", "", "revoke the tokens that this `USER` has created")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		req.Subject = args[0]
		resp, err := session.Call(ctx, s, "revoke tokens", s.Access().RevokeSubject, req)
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "revoked the tokens of subject %s", access.Quote(req.Subject))
		return checkConfirmed(resp.GetUnconfirmedBrokers())
	})
	return cmd
}

// describeKeySet returns a sentence for whoami.
func describeKeySet(verb string, m *v1.KeySet) string {
	var terms []string
	for i, key := range slices.Concat(m.GetKeys(), m.GetKeyPrefixes()) {
		relation := "is"
		if i >= len(m.GetKeys()) {
			relation = "starts with"
		}
		terms = append(terms, fmt.Sprintf("%s %q", relation, key.GetText()+string(key.GetData())))
	}
	return fmt.Sprintf("The token %s only records whose key %s.", verb, strings.Join(terms, ", or "))
}
