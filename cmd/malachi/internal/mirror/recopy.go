package mirror

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka/source"
)

func newRecopy(std terminal.Streams, network machine.Network) *cobra.Command {
	var f sourceFlags
	r := &recopier{std: std}
	cmd := &cobra.Command{
		Use: "recopy [TOPIC...] --from FILE", Short: "Create mirrors under the names of deleted topics",
		Long: `Create empty mirrors under the names of deleted topics, for a copier to fill.
A copier does not do that itself: the mirrors reuse the Kafka offsets of the
deleted topics, so a consumer that has kept such an offset can skip records.

Delete the topics first. With --topics, the command creates a mirror of each
selected topic of the source whose name is free.`,
		Example: "  malachi mirror recopy orders --from kafka.properties",
		RunE: func(cmd *cobra.Command, names []string) (err error) {
			if f.from == "" || (len(names) == 0 && f.topics == "") {
				return exit.Usage("name the topics or pass --topics, and name the source with --from FILE")
			}
			r.clusters, err = f.open(cmd, network, names...)
			if err != nil {
				return err
			}
			defer r.close()
			return r.run(cmd.Context(), names)
		},
	}
	f.add(cmd)
	cmd.Flags().StringVar(&r.policy, "policy", "", policyUsage)
	cmd.Flags().BoolVarP(&r.yes, "yes", "y", false, "do not ask for confirmation")
	return cmd
}

// recopier runs recopy.
type recopier struct {
	*clusters
	std    terminal.Streams
	policy string
	yes    bool
}

func (r *recopier) run(ctx context.Context, named []string) error {
	cluster, err := r.describeSource(ctx, named, promotePatience)
	if err != nil {
		return err
	}
	names, err := r.selectFree(ctx, cluster, named)
	if err != nil {
		return err
	}
	question := fmt.Sprintf("Reuse the Kafka offsets of %s, although a consumer that has kept one can skip records?",
		strings.Join(names, ", "))
	if err := flags.Confirm(ctx, r.std, r.yes, question); err != nil {
		return err
	}
	settings, errs := r.source.ReadConfigs(ctx, names), make([]error, len(names))
	each.Run(len(names), concurrency, func(i int) {
		name := names[i]
		errs[i] = r.createMirror(ctx, name, cluster, settings[name], creation{policy: r.policy, reusesOffsets: true})
	})
	for i, name := range names {
		if errs[i] == nil {
			terminal.Say(r.std.Out, "created mirror %s", name)
		} else {
			errs[i] = fmt.Errorf("topic %s: %w", name, errs[i])
		}
	}
	err = errors.Join(errs...)
	if err != nil && slices.Contains(errs, nil) {
		return fmt.Errorf("%w: %w", err, exit.ErrPartly)
	}
	return err
}

// selectFree returns the selected topics of the source whose names have no topic here. It fails if
// a named one is not among them.
func (r *recopier) selectFree(ctx context.Context, cluster *source.Cluster, named []string) (free []string, _ error) {
	selected := selectTopics(cluster, r.selected)
	for _, name := range named {
		if !slices.Contains(selected, name) {
			return nil, fmt.Errorf("the source shows no topic %s to this user: %w", name, exit.ErrNothingHere)
		}
	}
	for _, name := range selected {
		_, err := r.listMirrors(ctx, name)
		switch {
		case exit.Code(err) == exit.NotFound:
			free = append(free, name)
		case err != nil:
			return nil, err
		case len(named) > 0:
			return nil, refuse("topic %s exists: delete it first", name)
		default:
			r.log.tell("topic "+name, "left out, because it exists")
		}
	}
	if len(free) == 0 {
		return nil, fmt.Errorf("no selected topic of the source has a free name here: %w", exit.ErrNothingHere)
	}
	return free, nil
}
