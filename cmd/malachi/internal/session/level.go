package session

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// anyLevelCommands, with their subcommands, also work with a cluster that is too old for the
// others, because an operator needs them to upgrade it.
var anyLevelCommands = []string{"broker", "cluster level", "cluster status", "debug", "login", "logout", "whoami"}

func allowsAnyLevel(cmd *cobra.Command) bool {
	_, path, _ := strings.Cut(cmd.CommandPath(), " ") // without the program's name
	return slices.ContainsFunc(anyLevelCommands, func(name string) bool {
		return strings.HasPrefix(path+" ", name+" ")
	})
}

// checkLevel fails if the cluster is too old, because it could ignore parts of the request.
func (s *Session) checkLevel(ctx context.Context, request any) error {
	if s.allowsAnyLevel {
		return nil
	}
	topic := ""
	switch r := request.(type) {
	case interface{ GetTopic() string }:
		topic = r.GetTopic()
	case *v1.DescribeTopicRequest:
		topic = r.GetName()
	case *v1.UpdateTopicRequest:
		topic = r.GetName()
	case *v1.DeleteTopicRequest:
		topic = r.GetName()
	case *v1.PreviewTopicRequest:
		topic = r.GetUpdate().GetName()
	case *v1.CreateTokenRequest:
		topic = findTokenTopic(r)
	}
	if err := s.CheckLevel(ctx, topic); err != nil || !reliesOnConsent(request) {
		return err
	}
	return s.CheckConsent(ctx)
}

// reliesOnConsent reports whether a request is safe only at a broker that checks what it would
// lose.
func reliesOnConsent(request any) bool {
	switch r := request.(type) {
	case interface{ GetAccept() []string }:
		return len(r.GetAccept()) > 0
	case *v1.PurgeTopicRequest: // an older broker leaves the records in other deleted topics
		return true
	}
	return false
}

// findTokenTopic returns a topic that a token is to read or write, or "" if it has only patterns.
// The token's creator must have that grant too.
func findTokenTopic(r *v1.CreateTokenRequest) string {
	keys, grants := r.GetKeys(), r.GetGrants()
	for _, topic := range slices.Concat(
		keys.GetRead().GetTopics(), keys.GetWrite().GetTopics(), grants.GetRead(), grants.GetWrite(),
	) {
		if !strings.Contains(topic, "*") {
			return topic
		}
	}
	return ""
}
