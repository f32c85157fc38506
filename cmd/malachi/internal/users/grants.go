package users

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
)

const patternHelp = `A pattern is a name, a prefix followed by *, or *. Quote it for the shell. Each
grant flag takes a comma-separated list and may be repeated.`

const conditionHelp = `An OIDC condition is CLAIM=VALUE, or 'CLAIM == VALUE && CLAIM == VALUE' if all
of several claims must match. A token must meet any one of a user's conditions.`

// grantFlags collects grants from the command line.
type grantFlags struct {
	patterns v1.Grants
	cluster  flags.Choice
	claims   []string
	subjects []string
}

// addGrantFlags takes the name of the flag for subjects, because a token has its own --subject.
func addGrantFlags(cmd *cobra.Command, subjectFlag string) *grantFlags {
	f := &grantFlags{cluster: flags.NewChoice("", "view", "operate", "admin")}
	fl := cmd.Flags()
	fl.StringSliceVar(&f.patterns.Write, "write", nil, "produce to these `TOPICS`")
	fl.StringSliceVar(&f.patterns.Read, "read", nil, "read these `TOPICS` without a consumer group")
	fl.StringSliceVar(&f.patterns.Consume, "consume", nil, "consume as a member of `TOPIC/GROUP`; includes --read")
	fl.StringSliceVar(&f.patterns.Group, "group", nil, "use these Kafka `GROUPS`; their offsets also need --consume")
	fl.StringSliceVar(&f.patterns.Transaction, "transaction", nil,
		"use these transactional `IDS`, as a Kafka producer or a named native one")
	fl.StringSliceVar(&f.patterns.Subject, subjectFlag, nil,
		"register, configure and delete the schemas of these `SUBJECTS`")
	fl.StringSliceVar(&f.patterns.Manage, "manage", nil,
		"create, change and delete these `TOPICS` and their groups, without access to records")
	fl.StringSliceVar(&f.patterns.Policy, "policy", nil, "bind topics to these `POLICIES`, besides default")
	fl.Var(&f.cluster, "cluster", "role on the whole cluster; each includes the previous one")
	return f
}

// addUserFlags is addGrantFlags with --oidc and --certificate.
func addUserFlags(cmd *cobra.Command) *grantFlags {
	f := addGrantFlags(cmd, "subject")
	cmd.Flags().StringArrayVar(&f.claims, "oidc", nil,
		"OIDC tokens that meet this `CONDITION` act as the user; if repeated, any of them suffices")
	cmd.Flags().StringArrayVar(&f.subjects, "certificate", nil,
		"client certificates with this `SUBJECT`, such as CN=billing,O=Acme, act as the user")
	return f
}

// parse returns the validated grants.
func (f *grantFlags) parse() (access.Grants, error) {
	f.patterns.Cluster = v1.ClusterRole(v1.ClusterRole_value[strings.ToUpper(f.cluster.Value)])
	g := &f.patterns
	for _, list := range [][]string{
		g.GetWrite(), g.GetRead(), g.GetConsume(), g.GetGroup(), g.GetTransaction(), g.GetSubject(),
		g.GetManage(), g.GetPolicy(),
	} {
		for i, pattern := range list {
			list[i] = strings.TrimSpace(pattern)
		}
	}
	return gate.ParseGrants(g)
}

// parseSome is parse for commands that need at least one grant, claim or certificate.
func (f *grantFlags) parseSome() (access.Grants, error) {
	grants, err := f.parse()
	if err == nil && len(grants)+len(f.claims)+len(f.subjects) == 0 {
		err = exit.Usage("name a grant with --write, --read, --consume, --group, --transaction, --subject, " +
			"--manage, --policy or --cluster")
	}
	return grants, err
}

// formatConditions lists OIDC conditions as in "any of: groups=sre, groups=dba".
func formatConditions(conditions []string) string {
	if len(conditions) > 1 {
		return "any of: " + strings.Join(conditions, ", ")
	}
	return strings.Join(conditions, "")
}

// formatGrants lists grants as in "write shop.*, cluster view".
func formatGrants(g *v1.Grants) string {
	grants, err := gate.ParseGrants(g)
	if err != nil { // a pattern of a newer version
		return g.String()
	}
	words := make([]string, len(grants))
	for i, grant := range grants {
		words[i] = grant.String()
	}
	return strings.Join(words, ", ")
}

// formatGrantFlags returns the arguments that name these grants.
func formatGrantFlags(grants access.Grants) (args []string) {
	for _, g := range grants.Sorted() {
		kind, value, _ := strings.Cut(g.String(), " ")
		args = append(args, "--"+kind, value)
	}
	return args
}
