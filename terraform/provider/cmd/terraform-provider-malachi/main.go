// Terraform-provider-malachi is the program that Terraform starts to manage a Malachi cluster: see
// docs/terraform.md. With the argument `install`, it copies itself to where Terraform finds it.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/malachilog/malachi/internal/version"
	"github.com/malachilog/malachi/terraform/provider"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "terraform-provider-malachi:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) == 0 {
		return provider.Serve(context.Background(), version.WithCommit())
	}
	if len(args) > 1 || args[0] != "install" {
		return errors.New("the only command is install, which lets `terraform init` find this provider")
	}
	binary, err := os.Executable()
	if err != nil {
		return err
	}
	pluginDir, err := provider.PluginDir()
	if err != nil {
		return err
	}
	installed, err := provider.Install(binary, pluginDir, version.Number())
	if err != nil {
		return err
	}
	fmt.Printf("Installed %s\n%s", installed, provider.InstallAdvice(pluginDir))
	return nil
}
