import org.apache.kafka.common.utils.internals.Exit;

/** Runs each argument as a command line in this JVM, and prints a form feed after its output. */
public class Tools {
  public static void main(String[] commands) throws Exception {
    Exit.setExitProcedure((code, message) -> {
      if (code != 0) {
        System.exit(code);
      }
    });
    for (String command : commands) {
      String[] parts = command.split(" ", 2);
      Class.forName(parts[0]).getMethod("main", String[].class).invoke(null, (Object) parts[1].split(" "));
      System.out.println("\f");
    }
    System.exit(0);
  }
}
