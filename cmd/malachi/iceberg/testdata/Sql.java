import org.apache.spark.sql.SparkSession;

/** Runs statements in Spark, and prints their rows as JSON. Usage: WAREHOUSE STATEMENT... */
public class Sql {
  public static void main(String[] args) {
    SparkSession spark = SparkSession.builder().master("local[1]")
        .config("spark.ui.enabled", "false").config("spark.log.level", "ERROR")
        .config("spark.driver.host", "127.0.0.1").config("spark.driver.bindAddress", "127.0.0.1")
        .config("spark.sql.session.timeZone", "UTC").config("spark.sql.shuffle.partitions", "1")
        .config("spark.sql.extensions", "org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions")
        .config("spark.sql.catalog.lake", "org.apache.iceberg.spark.SparkCatalog")
        .config("spark.sql.catalog.lake.type", "hadoop").config("spark.sql.catalog.lake.warehouse", args[0])
        .getOrCreate();
    for (int i = 1; i < args.length; i++) {
      spark.sql(args[i]).toJSON().collectAsList().forEach(row -> System.out.println("row " + row));
    }
    spark.stop();
  }
}
