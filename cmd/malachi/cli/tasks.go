package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// tasks are the headings of the main help, with their commands. A test fails if a command has none.
var tasks = []struct{ title, commands string }{
	{"Get started", "dev profile"},
	{"Work with topics and records", "topic produce consume get history search copy mirror export schema"},
	{"Follow consumers and transactions", "group transaction"},
	{"Control storage and backups", "policy tiering restore sweep"},
	{"Control access", "user key password acl token access login logout whoami"},
	{"Run a cluster", "server cluster broker maintenance"},
	{"Inspect and troubleshoot", "top doctor debug bench range segment vnode"},
	{"Learn about this program", "help version completion"},
}

// groupByTask makes the help of root list its commands under the headings of tasks.
func groupByTask(root *cobra.Command) {
	for _, task := range tasks {
		for _, c := range root.Commands() {
			if !slices.Contains(strings.Fields(task.commands), c.Name()) {
				continue
			}
			if !root.ContainsGroup(task.title) { // a simulation has only some of the commands
				root.AddGroup(&cobra.Group{ID: task.title, Title: task.title + ":"})
			}
			c.GroupID = task.title
		}
	}
}
